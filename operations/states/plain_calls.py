"""What the caller of a Celery task writes: (nothing) → pending, and changes before it publishes.

Calls without a key, owner or option have an INSERT of their own. A web process often makes one call
on a new connection, where PostgreSQL would take longer to plan the statement of ``acceptance`` than
to run the whole view.
"""

import json
import uuid
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta

from operations.database import Row, array, execute, fetch_all
from sekali.conf import conf

#: The columns of a call that are named as in its ``Submission``.
COPIED = ["scope", "priority", "request_id", "traceparent", "captured"]
COPIED += ["deployment", "queue", "canvas"]

_TYPES = {
    "id": "uuid",
    "priority": "smallint",
    **dict.fromkeys(("kind", "scope", "request_id", "traceparent", "captured"), "text"),
    **dict.fromkeys(("deployment", "queue"), "text"),
    **dict.fromkeys(("payload", "canvas"), "jsonb"),
    **dict.fromkeys(("run_after", "start", "expires", "due"), "interval"),
    **dict.fromkeys(("asleep", "send"), "boolean"),
}
#: The columns that are the same for every new call, and their values.
FIXED_COLUMNS = """validated, payload_revision, state, claimed_by, effects_began, attempts, losses,
    bugs, deferrals, version"""
FIXED_VALUES = "'', '1', 'pending', '', false, 0, 0, 0, 0, 1"
#: An operator's control may refuse a call or hold it back, which ``acceptance`` decides.
_INSERT = """
INSERT INTO operations_operation
    (id, kind, payload, scope, priority, request_id, traceparent, captured, deployment, queue,
     canvas, run_after, not_before, asleep, expires_at, sent_at, due_at, created_at,
     resource, {fixed_columns})
SELECT {id}, {kind}, {payload}, {scope}, {priority}, {request_id}, {traceparent}, {captured}::jsonb,
    {deployment}, {queue}, {canvas}, statement_timestamp() + {run_after},
    statement_timestamp() + {start}, {asleep},
    statement_timestamp() + {expires}, CASE WHEN {send} THEN statement_timestamp() END,
    statement_timestamp() + {due}, statement_timestamp(), '', {fixed_values}
{source} WHERE NOT EXISTS (
    SELECT FROM operations_kindcontrol AS control WHERE control.kind = {kinds} AND (
        NOT accepting OR shed_until > statement_timestamp()
        OR rate IS NOT NULL OR max_running IS NOT NULL
    )
)
RETURNING created_at
"""
_FIXED = {"fixed_columns": FIXED_COLUMNS, "fixed_values": FIXED_VALUES}
_INSERT_ONE = _INSERT.format(
    **_FIXED,
    **{
        name: f"%({name})s" + ("" if type == "text" else f"::{type}")
        for name, type in _TYPES.items()
    },
    source="",
    kinds="%(kind)s",
)
_RECORD = ", ".join(f"{name} {type}" for name, type in _TYPES.items())
_INSERT_MANY = _INSERT.format(
    **_FIXED,
    **{name: name for name in _TYPES},
    source=f"FROM jsonb_to_recordset(%(calls)s::jsonb) AS call ({_RECORD})",
    kinds="ANY(%(kinds)s::text[])",
)


def accept(calls: Sequence[Row]) -> datetime | None:
    """Insert the calls in this order, in one statement.

    :param calls: the columns of each, with those of :func:`times`
    :returns: the time of acceptance; None if a kind has a control, and nothing was inserted
    """
    if len(calls) == 1:
        sql, values = _INSERT_ONE, dict.fromkeys(_TYPES) | calls[0]
        values |= {name: json.dumps(values[name]) for name in ("payload", "canvas") if values[name]}
    else:
        kinds = array({call["kind"] for call in calls})
        sql, values = _INSERT_MANY, {"calls": json.dumps(calls), "kinds": kinds}
    rows = fetch_all(sql, values, prepared=True)
    return rows[0]["created_at"] if rows else None


def times(run_after: timedelta | None, expires: timedelta | None, *, can_send: bool) -> Row:
    """Return the time columns of a call, with ``send`` if its caller is to publish it.

    ``run_after`` and ``expires`` both count from now.
    """
    start = max(run_after or timedelta(0), timedelta(0))
    send = can_send and not start
    due = timedelta(seconds=conf.SEKALI_LOST_MESSAGE_AGE) if send else start
    durations = {"run_after": run_after, "start": start, "expires": expires, "due": due}
    return {"asleep": bool(start), "send": send} | {
        name: f"{each.total_seconds():.6f} s"
        for name, each in durations.items()
        if each is not None
    }


#: A dispatcher that sends a call moves its ``sent_at``.
_EXTEND = """
UPDATE operations_operation
SET due_at = statement_timestamp() + %(seconds)s * interval '1 second'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation
    WHERE id = ANY(%(ids)s::uuid[]) AND (state = 'pending' AND sent_at <= created_at) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING id
"""


def extend(ids: Iterable[uuid.UUID], seconds: float) -> set[uuid.UUID]:
    """Give a caller more time to publish. Return the calls that no dispatcher has taken over."""
    return {row["id"] for row in fetch_all(_EXTEND, {"ids": array(ids), "seconds": seconds})}


_CLOSE_UNIQUE_KEY = """
UPDATE operations_operation SET unique_key = id::text
WHERE id = %(id)s AND (unique_key IS NOT NULL) IS TRUE
"""


def close_unique_key(id: uuid.UUID) -> None:
    """Let no further call join a ``unique`` call. It still waits for those that have joined."""
    execute(_CLOSE_UNIQUE_KEY, {"id": id})


_WITHDRAW = """
WITH withdrawn AS (
    DELETE FROM operations_operation
    WHERE id = ANY(%(ids)s::uuid[]) AND (state = 'pending' AND epoch IS NULL) IS TRUE
    RETURNING id
), record AS (
    DELETE FROM operations_idempotencyrecord WHERE operation_id IN (SELECT id FROM withdrawn)
)
SELECT id FROM withdrawn
"""


def withdraw(ids: Sequence[uuid.UUID]) -> set[uuid.UUID]:
    """Undo the acceptance of calls whose caller gets an error. Return those not yet begun."""
    return {row["id"] for row in fetch_all(_WITHDRAW, {"ids": array(ids)})}
