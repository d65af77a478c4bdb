"""Dead letters for the tests of groups, runs and pages."""

import uuid
from typing import Any
from unittest import mock

from django.db import connection

from operations.formats.choices import Category
from operations.models import DeadLetter, ReplayRun
from operations.operators.bulk_actions import progress
from operations.store.ending import settlement
from operations.store.ending.ending_types import Dead, Done, Failure
from tests.lab.accepting import accept
from tests.operations.store.steps import RETENTION, claim

KIND = "scripted.local"


def failure(signature: str = "a" * 64, message: str = "boom") -> Failure:
    return Failure(Category.BUG, "RuntimeError", message, signature=signature)


def die(id: uuid.UUID, kind: str = KIND, how: Failure | None = None) -> DeadLetter:
    """Make one attempt at the operation, which ends dead."""
    settlement.settle(claim(id, kind).row, Dead(how or failure()), retention=RETENTION)
    return DeadLetter.objects.get(operation=id, state="open")


def succeed(id: uuid.UUID, kind: str = KIND) -> None:
    """Make one attempt at the operation, which succeeds."""
    settlement.settle(claim(id, kind).row, Done(None), retention=RETENTION)


def dead_letter(kind: str = KIND, how: Failure | None = None, **payload: Any) -> DeadLetter:
    """A dead operation with its open letter."""
    return die(accept(kind, publish=False, **payload), kind, how)


def advance(run: ReplayRun, steps: int = 1) -> ReplayRun:
    """Make steps of a run, as a dispatcher does, after the time in which it can be undone."""
    ReplayRun.objects.filter(pk=run.pk).update(starts_at=run.created_at)
    for _ in range(steps):
        # At this rate a step would otherwise do one letter for each millisecond since the last.
        ReplayRun.objects.filter(pk=run.pk, rate=1_000).update(tokens=1_000)
        # A slow round would otherwise end before it reaches this run.
        with mock.patch.object(progress, "SECONDS", 120):
            progress.advance_runs()
    run.refresh_from_db()
    return run


_MANY = """
WITH new AS (
    INSERT INTO operations_operation
        (id, owner_id, kind, payload, payload_revision, resource, state, claimed_by, not_before,
         finished_at, error, effects_began, attempts, losses, bugs, deferrals, request_id,
         traceparent, created_at, version)
    SELECT gen_random_uuid(), %(owner)s, %(kind)s, '{}', 1, %(resource)s, 'dead', '', now(), now(),
        '{}', false, 1, 0, 0, 0, '', '', now(), 1
    FROM generate_series(1, %(count)s) RETURNING id, seq
), key AS (
    INSERT INTO operations_idempotencyrecord
        (owner_id, kind, key, fingerprint, fingerprint_version, operation_id, replays, created_at,
         expires_at)
    SELECT %(owner)s, %(kind)s, id, '', 1, id, 0, now(), now() + interval '1 day' FROM new
)
INSERT INTO operations_deadletter
    (operation_id, kind, idempotency_key, attempts, category, dependency, error_type, message,
     traceback, signature, queue, state, created_at, reason)
SELECT id, %(kind)s, id, 1, 'bug', '', 'RuntimeError', 'boom ' || seq %% %(groups)s, '',
    lpad((seq %% %(groups)s)::text, 64, '0'), '', 'open', now(), ''
FROM new ORDER BY seq
"""


def many_dead_letters(
    count: int, owner: int, *, kind: str = KIND, resource: str = "", groups: int = 1
) -> None:
    """Insert many dead operations with their letters, in several groups, by one statement."""
    parameters: dict[str, Any] = {"count": count, "owner": owner, "groups": groups}
    with connection.cursor() as cursor:
        cursor.execute(_MANY, {**parameters, "kind": kind, "resource": resource})
        cursor.execute("ANALYZE operations_operation, operations_deadletter")
