"""The outbox: which operations need a message. ``next_up`` gives their order.

``sent_at`` is empty when the message must be sent. The dispatcher does so from ``due_at`` on. Once
it is sent, ``due_at`` is the time from which it may count as lost.
"""

import uuid
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from operations.database import Row, execute, fetch_all
from operations.kinds import registry
from operations.states import next_up
from operations.states.bookmarks import SENT_SINCE
from operations.states.messages import Envelope, messages
from operations.states.shared_sql import IN_LINE, IS_DUE, KIND_IS_LIMITED, limit_parameters
from sekali.conf import conf

WAKE_SLEEPERS = """
UPDATE operations_operation SET asleep = false WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation
    WHERE asleep AND finished_at IS NULL AND due_at <= statement_timestamp()
      AND kind <> ALL(%(served)s::text[])
    ORDER BY due_at LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING kind
"""


def wake_sleepers(limit: int) -> int:
    """Put scheduled and suspended operations in line whose time has come. Returns how many.

    :param limit: how many of one kind at most. Those of other kinds do not wait behind the rest
    """
    woken: list[str] = []
    while True:
        rows = fetch_all(WAKE_SLEEPERS, {"limit": limit, "served": list(set(woken))}, indexed=True)
        woken += (row["kind"] for row in rows)
        if not rows or len(rows) < limit:
            return len(woken)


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
        WHERE {IN_LINE} AND sent_at IS NULL AND kind > name ORDER BY kind LIMIT 1
    )
    FROM unsent WHERE name IS NOT NULL
)
SELECT name, sent, COALESCE(extract(epoch FROM statement_timestamp() - median), 0)::float8 AS waited
FROM (SELECT name, name AS kind FROM unsent) AS o CROSS JOIN LATERAL (
    SELECT count(*) AS sent, percentile_disc(0.5) WITHIN GROUP (ORDER BY sent_at) AS median
    FROM operations_operation WHERE kind = name AND {IN_LINE} AND sent_at >= {SENT_SINCE}
) AS in_broker
WHERE name <> '' AND (
    SELECT true FROM operations_operation WHERE kind = name AND NOT parked AND {IS_DUE}
    ORDER BY priority * -1 LIMIT 1
)
"""


class InBroker(NamedTuple):
    """The messages of a kind that are not claimed yet, and their median age in seconds."""

    sent: int
    waited: float


def backlogs() -> dict[str, InBroker]:
    """The kinds with messages to send."""
    return {row.pop("name"): InBroker(**row) for row in fetch_all(DUE_KINDS, {}, indexed=True)}


def due_kinds() -> dict[str, int]:
    """The kinds with messages to send, and how many each has sent that are not claimed yet."""
    return {name: in_broker.sent for name, in_broker in backlogs().items()}


#: Since they were chosen, an attempt may have ended, and the operation may wait for a retry. Or an
#: operator has limited its kind: then only the caller that counts may send it. ``IS TRUE`` keeps
#: the planner on the primary key.
_MARK_SENT = f"""
UPDATE operations_operation
SET sent_at = statement_timestamp(), parked = false,
    due_at = statement_timestamp() + %(lost_after)s * interval '1 second'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation AS o
    WHERE id = ANY(%(ids)s::uuid[]) AND ({IS_DUE}) IS TRUE
      AND (%(counted)s OR NOT {KIND_IS_LIMITED})
    ORDER BY array_position(%(ids)s::uuid[], id) LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING id, kind, sent_at
"""


def enqueue_due(
    kinds: Sequence[str],
    limit: int,
    *,
    sendable: object = None,  # noqa: ARG001
    passing_over: object = (),  # noqa: ARG001
    counted: bool = False,
) -> list[Envelope]:
    """Mark up to ``limit`` due operations as sent, and return their messages in order.

    :param sendable: deprecated and ignored
    :param passing_over: deprecated and ignored, since owners take turns
    :param counted: the limits of the kinds allow so many; otherwise limited kinds are left out
    """
    marked: list[Envelope] = []
    parameters: dict[str, object] = {
        "counted": counted,
        "lost_after": conf.SEKALI_LOST_MESSAGE_AGE,
        **limit_parameters(),
    }
    for name in kinds:
        wanted = limit - len(marked)
        while len(marked) < limit and (ids := next_up.choose(registry.get(name), wanted)):
            parameters |= {"ids": ids, "limit": limit - len(marked)}
            sent = {row["id"]: row for row in fetch_all(_MARK_SENT, parameters, indexed=True)}
            marked += messages(sent[id] for id in ids if id in sent)
            if len(ids) < wanted or wanted >= next_up.PAGE:
                break
            wanted *= 4  # look past those that a user's transaction has locked
    return marked


_IS_OVERDUE = """
due_at <= statement_timestamp() AND sent_at <= statement_timestamp() - %(age)s * interval '1 second'
"""
UNCLAIMED = f"""
SELECT kind, count(*) AS sent, bool_or({_IS_OVERDUE}) AS is_overdue FROM operations_operation
WHERE kind = ANY(%(kinds)s::text[]) AND {IN_LINE} AND sent_at IS NOT NULL GROUP BY kind
"""
FORGET = f"""
UPDATE operations_operation SET sent_at = NULL, due_at = statement_timestamp()
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation
    WHERE kind = ANY(%(kinds)s::text[]) AND {IN_LINE} AND sent_at IS NOT NULL AND {_IS_OVERDUE}
    ORDER BY sent_at, seq LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING kind
"""


def unclaimed(kinds: Sequence[str]) -> list[Row]:
    """By kind, how many messages are sent and not claimed, and whether one may count as lost."""
    return fetch_all(UNCLAIMED, {"kinds": kinds, "age": conf.SEKALI_LOST_MESSAGE_AGE}, indexed=True)


def forget(kinds: Sequence[str], limit: int) -> list[str]:
    """Mark the oldest of the overdue messages as unsent. Returns the kind of each."""
    parameters = {"kinds": kinds, "age": conf.SEKALI_LOST_MESSAGE_AGE, "limit": limit}
    return [row["kind"] for row in fetch_all(FORGET, parameters, indexed=True)]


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
    """Have the messages of a kind sent again, under its new controls.

    The time under the old ones does not count as deferral. Otherwise an operation that was deferred
    before a long pause would be a dead letter as soon as it is deferred again.

    :param limit: how many at most
    :returns: how many
    """
    return execute(REQUEUE, {"kind": kind, "limit": limit})
