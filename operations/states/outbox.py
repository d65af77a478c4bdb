"""What the dispatcher reads and changes to get due operations to workers.

Workers pull most operations, which need no message of their own. ``sent_at`` marks a pending one
that has such a message, for example from an earlier release. Workers leave it to that message until
``due_at``, when the message may be lost.
"""

import uuid
from collections.abc import Iterable, Sequence
from datetime import datetime
from functools import partial
from typing import NamedTuple

from operations.database import Row, array, execute, fetch_all, finds, search
from operations.kinds import Kind, registry
from operations.states import claims, deployments, next_up
from operations.states.deployments import IS_OURS
from operations.states.messages import Envelope, messages
from operations.states.next_up import TENANT
from operations.states.shared_sql import DEPLOYMENT, HAS_NO_MESSAGE, IS_DUE, IS_READY, SET_ASIDE_AS
from sekali.conf import conf


def _due_kinds(set_aside_as: str) -> tuple[str, str]:
    """Return a subquery for the kinds that have such rows due, and a condition for those rows.

    The subquery must be called ``due``. It jumps through ``operations_without_message`` from kind
    to kind, and so reads one entry of each.
    """
    is_wanted = f"{HAS_NO_MESSAGE} AND {SET_ASIDE_AS} = '{set_aside_as}' AND {DEPLOYMENT} = whose"
    kinds = f"""(
        WITH RECURSIVE first (whose, name, since) AS (
            SELECT whose, ''::text, NULL::timestamptz
            FROM unnest(array_append(%(deployments)s::text[], '')) AS whose
            UNION ALL
            SELECT whose, next.* FROM first, LATERAL (
                SELECT kind::text, due_at FROM operations_operation
                WHERE {is_wanted} AND kind > name ORDER BY kind, due_at LIMIT 1
            ) AS next
        )
        SELECT whose, name FROM first WHERE since <= statement_timestamp()
    )"""
    return kinds, f"{is_wanted} AND kind = due.name AND due_at <= statement_timestamp()"


_DUE_SLEEPERS, _IS_DUE_SLEEPER_OF = _due_kinds("asleep")
DUE_TASKS, IS_DUE_CALL_OF = _due_kinds("")

_OLDEST_SLEEPERS = f"""
SELECT id FROM operations_operation
WHERE asleep AND finished_at IS NULL AND due_at <= statement_timestamp() AND {IS_OURS}
ORDER BY due_at"""
WAKE_SLEEPERS = f"""
UPDATE operations_operation SET asleep = false WHERE id = ANY(ARRAY(
    {_OLDEST_SLEEPERS} LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING kind, due_at
"""
#: The kinds that the statement above has not reached share the limit.
_WAKE_OTHER_KINDS = f"""
WITH due AS MATERIALIZED (
    SELECT * FROM {_DUE_SLEEPERS} AS due WHERE name <> ALL(%(served)s::text[])
)
UPDATE operations_operation SET asleep = false WHERE id = ANY(ARRAY(
    SELECT id FROM due, LATERAL (
        SELECT id FROM operations_operation WHERE {_IS_DUE_SLEEPER_OF} ORDER BY due_at
        LIMIT (SELECT ceil(%(limit)s::float8 / count(*)) FROM due) FOR NO KEY UPDATE SKIP LOCKED
    ) AS oldest
))
RETURNING kind, due_at
"""


def end_delays(limit: int) -> list[Row]:
    """Add scheduled and suspended operations whose time has come to the backlog.

    :param limit: how many of the oldest. As many again are taken from the kinds that are not among
        these, so that a burst of one kind delays no other
    :returns: the ``kind`` and ``due_at`` of each
    """
    parameters = {"limit": limit, **deployments.parameters()}
    if not finds(f"{_OLDEST_SLEEPERS} LIMIT 1", parameters):
        return []
    rows = fetch_all(WAKE_SLEEPERS, parameters, indexed=True)
    if rows and len(rows) == limit:
        served = array({row["kind"] for row in rows})
        rows += fetch_all(_WAKE_OTHER_KINDS, {**parameters, "served": served}, indexed=True)
    return rows


def wake_sleepers(limit: int) -> int:
    """Call :func:`end_delays`, and return how many operations it has found."""
    return len(end_delays(limit))


def due_tasks() -> set[str]:
    """The kinds of the Celery tasks that have calls to publish. Later retries cost it nothing."""
    rows = search(f"SELECT name FROM {DUE_TASKS} AS due", deployments.parameters())
    return {row["name"] for row in rows}


RUN_NOW = """
UPDATE operations_operation
SET not_before = statement_timestamp(), due_at = statement_timestamp(), sent_at = NULL,
    run_after = CASE WHEN run_after > statement_timestamp() THEN statement_timestamp()
        ELSE run_after END,
    asleep = false, version = version + 1
WHERE id = ANY(%(ids)s::uuid[]) AND state IS NOT DISTINCT FROM 'pending'
  AND not_before > statement_timestamp() AND waiting IS NULL
RETURNING id
"""


def run_now(ids: Iterable[uuid.UUID]) -> list[uuid.UUID]:
    """End the delay of operations that are scheduled or wait for a retry. Returns their ids."""
    return [row["id"] for row in fetch_all(RUN_NOW, {"ids": list(ids)})]


#: Jumps through the index from kind to kind, so neither idle kinds nor a long backlog cost time.
DUE_KINDS = f"""
WITH RECURSIVE unsent(name) AS (
    SELECT ''::text
    UNION ALL
    SELECT (
        SELECT kind FROM operations_operation
        WHERE {IS_READY} AND sent_at IS NULL AND kind > name ORDER BY kind LIMIT 1
    )
    FROM unsent WHERE name IS NOT NULL
)
SELECT name, first.*, statement_timestamp() AS seen_at FROM unsent CROSS JOIN LATERAL (
    SELECT priority * -1 AS rank, {TENANT} AS tenant, seq FROM operations_operation
    WHERE kind = name AND NOT parked AND {IS_DUE} ORDER BY rank, tenant, seq LIMIT 1
) AS first
"""


class Due(NamedTuple):
    """A kind with operations that a worker could pull.

    :param front: the place of the first in their index. It grows as workers take them
    :param seen_at: the time of the database
    """

    front: tuple[int, str, int]
    seen_at: datetime


def due() -> dict[str, Due]:
    """The kinds with operations that are due, and neither parked nor left to a message."""
    return {
        row["name"]: Due((row["rank"], row["tenant"], row["seq"]), row["seen_at"])
        for row in fetch_all(DUE_KINDS, {}, indexed=True)
    }


#: Since they were chosen, an attempt may have ended, and the operation may wait for a retry.
#: ``IS TRUE`` keeps the planner on the primary key.
_MARK_SENT = f"""
UPDATE operations_operation
SET sent_at = statement_timestamp(), parked = false,
    due_at = statement_timestamp() + %(lost_after)s * interval '1 second'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation AS o
    WHERE id = ANY(%(ids)s::uuid[]) AND ({IS_DUE}) IS TRUE AND {IS_OURS}
    ORDER BY array_position(%(ids)s::uuid[], id) LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING id, kind, sent_at
"""


def enqueue_due(
    kinds: Sequence[str],
    limit: int,
    *,
    paused_queues: Sequence[str] = (),
    sendable: object = None,  # noqa: ARG001
    passing_over: object = (),  # noqa: ARG001
    counted: bool = False,  # noqa: ARG001
) -> list[Envelope]:
    """Mark up to ``limit`` operations that can start as sent, and return their messages in order.

    Calls for ``paused_queues`` stay where they are. The other keyword arguments are
    deprecated and ignored.
    """
    marked: list[Envelope] = []
    for name in kinds:
        kind = registry.get(name)
        room, stuck = _most_messages(kind, limit)
        closed = [*paused_queues, *stuck]
        choose = partial(next_up.choose, deployments=deployments.served(), paused_queues=closed)
        most = min(limit, len(marked) + room)
        wanted = most - len(marked)
        while len(marked) < most and (rows := choose(kind, wanted).rows):
            tenants = {row["id"]: row["tenant"] for row in rows}
            age = conf.SEKALI_LOST_MESSAGE_AGE
            parameters = {"ids": list(tenants), "limit": most - len(marked), "lost_after": age}
            parameters |= deployments.parameters()
            sent = {row["id"]: row for row in fetch_all(_MARK_SENT, parameters, indexed=True)}
            marked += messages(sent[id] for id in tenants if id in sent)
            if kind.unique and len(sent) < len(tenants):
                claims.note_locked([id for id in tenants if id not in sent])
            if sent:
                next_up.served[name] = tenants[marked[-1].id]
            if len(rows) < wanted or wanted >= next_up.PAGE:
                break
            wanted *= 4  # look past those that a user's transaction has locked
    return marked


#: No worker has taken the message for a while, so nobody may consume its queue.
IS_UNTAKEN = "(sent_at < statement_timestamp() - interval '15 s')"
_MOST_MESSAGES = f"""
WITH control AS (SELECT * FROM operations_kindcontrol WHERE kind = %(kind)s), sent AS (
    SELECT queue, count(*) AS number, count(queue) FILTER (
        WHERE {IS_UNTAKEN} AND (SELECT resumed_at FROM control) IS NOT NULL
    ) AS untaken
    FROM operations_operation
    WHERE kind = %(kind)s AND {IS_READY} AND sent_at IS NOT NULL AND {IS_OURS} GROUP BY queue
)
SELECT most - (SELECT COALESCE(sum(number - untaken), 0) FROM sent) AS most,
    ARRAY(SELECT queue::text FROM sent WHERE untaken >= most) AS stuck
FROM LEAST(%(starts)s::int, (SELECT LEAST(ceil(rate)::int, max_running) FROM control)) AS most
WHERE most IS NOT NULL
"""


def _most_messages(kind: Kind, otherwise: int) -> tuple[int, list[str]]:
    """Return how many more messages the kind's limits allow, and the queues that get none.

    More messages than a limit allows at once would only be refused, and sent again. After a pause,
    untaken messages count only for their own queue, or the rest of the pile would never start.

    :param otherwise: the number for a kind without limits
    """
    starts = kind.parsed_rate.starts if kind.parsed_rate and not kind.rate_key else None
    parameters = {"kind": kind.name, "starts": starts, **deployments.parameters()}
    rows = fetch_all(_MOST_MESSAGES, parameters, indexed=True)
    return (int(rows[0]["most"]), rows[0]["stuck"]) if rows else (otherwise, [])


_OVERDUE = f"""
SELECT id FROM operations_operation
WHERE kind = ANY(%(kinds)s::text[]) AND {IS_READY} AND sent_at IS NOT NULL
  AND due_at <= statement_timestamp()"""
#: ``due_at`` goes back, since the operation has waited for a worker since then.
UNMARK = f"""
UPDATE operations_operation SET sent_at = NULL, due_at = sent_at
WHERE id = ANY(ARRAY({_OVERDUE} FOR NO KEY UPDATE SKIP LOCKED))
"""


def unmark_overdue(kinds: Sequence[str]) -> int:
    """Let workers pull the operations whose own message has not come in time. Returns how many."""
    if not (kinds and finds(_OVERDUE, {"kinds": kinds})):
        return 0
    return execute(UNMARK, {"kinds": kinds}, indexed=True)


REQUEUE = """
WITH held AS (
    SELECT id FROM operations_operation
    WHERE state = 'pending' AND kind = %(kind)s
      AND (sent_at IS NOT NULL OR deferred_since IS NOT NULL OR parked)
    LIMIT %(limit)s FOR NO KEY UPDATE
)
UPDATE operations_operation AS o
SET sent_at = NULL, parked = false, deferred_since = NULL,
    due_at = GREATEST(o.not_before, statement_timestamp())
FROM held WHERE o.id = held.id
"""


def requeue(kind: str, limit: int) -> int:
    """Make the operations of a kind due again, under its new controls.

    The time under the old ones does not count as deferral. Otherwise an operation that was deferred
    before a long pause would be a dead letter as soon as it is deferred again.

    :param limit: how many at most
    :returns: how many
    """
    return execute(REQUEUE, {"kind": kind, "limit": limit})
