"""Fills the table of operations, and measures what each step then costs."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import psycopg

from operations.engine.broker import get_broker
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.ended import reading
from operations.store.ending import settlement
from operations.store.ending.ending_types import Done
from tests.lab.accepting import accept, owner
from tests.operations.store.steps import RETENTION, claim

ROUNDS = 20
#: Rows stored by one statement.
PART = 250_000
_STORE = """
WITH stored AS (
    INSERT INTO operations_operation
        (id, owner_id, kind, payload, payload_revision, resource, state, claimed_by, not_before,
         finished_at, effects_began, attempts, losses, bugs, deferrals, request_id, traceparent,
         created_at, version, epoch)
    SELECT overlay(gen_random_uuid()::text PLACING lpad(to_hex(n), 8, '0') FROM 1)::uuid,
        %(owner)s, 'scripted.local', '{}', 1, 'r' || n %% 1000, 'done', '',
        %(ended)s, %(ended)s, true, 1, 0, 0, 0, '', '', %(ended)s, 3, n
    FROM generate_series(%(first)s::int, %(last)s::int) AS n
    RETURNING id, owner_id, kind, epoch
), keys AS (
    INSERT INTO operations_idempotencyrecord
        (owner_id, kind, key, fingerprint, fingerprint_version, operation_id, replays, created_at,
         expires_at)
    SELECT owner_id, kind, id::text, '', 1, id, 0, now(), now() + interval '1 day' FROM stored
)
INSERT INTO operations_attempt
    (operation_id, epoch, kind, worker, started_at, finished_at, outcome, category, dependency,
     error_type, message)
SELECT id, epoch, kind, 'w', %(ended)s, %(ended)s, 'done', '', '', '', '' FROM stored
"""


def store(observer: psycopg.Connection[tuple[Any, ...]], first: int, last: int) -> None:
    """Add ended operations with their keys and attempts. Ids are in order, as real ones are."""
    # Otherwise most of the time would go into checking foreign keys.
    observer.execute("SET session_replication_role = replica")
    ended = datetime.now(UTC) - timedelta(hours=1)
    for start in range(first, last + 1, PART):
        end = min(start + PART - 1, last)
        observer.execute(_STORE, {"owner": owner(), "first": start, "last": end, "ended": ended})
    observer.execute("VACUUM ANALYZE")


def costs(observer: psycopg.Connection[tuple[Any, ...]]) -> dict[str, float]:
    """Pages of 8 KiB that the database touches for one call of each step."""

    def pages(work: Callable[[], object]) -> float:
        observer.execute("SELECT pg_stat_statements_reset()")
        for _ in range(ROUNDS):
            work()
        row = observer.execute(
            "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements AS s "
            "JOIN pg_database AS d ON d.oid = s.dbid AND d.datname = current_database()"
        ).fetchone()
        assert row is not None
        return float(row[0]) / ROUNDS

    user = owner()
    ids = [accept(publish=False) for _ in range(ROUNDS)]
    waiting, claimed = list(ids), list[ClaimedRow]()

    def settle() -> None:
        settlement.settle(claimed.pop(), Done(None), retention=RETENTION)

    return {
        "accept": pages(partial(accept, publish=False, user=user)),
        "status": pages(partial(reading.find, ids[0], owner=user)),
        "claim": pages(lambda: claimed.append(claim(waiting.pop()).row)),
        "settle": pages(settle),
        "dispatcher round": pages(Dispatcher(get_broker()).round),
    }
