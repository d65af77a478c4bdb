"""Inserts Celery calls for their caller, and adjusts them before their messages are published.

Calls without a key, owner or option have a short INSERT of their own. A web process often makes one
call on a new connection, where PostgreSQL would take longer to plan the statement of ``acceptance``
than to run the whole view.
"""

import json
import uuid
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta

from operations.store.accepting import new_rows
from operations.store.database import Row, array, execute, fetch_all
from sekali.conf import conf

#: The columns whose values are copied from the ``Submission`` attribute of the same name.
COPIED = [*new_rows.COPIED, "deployment", "queue", "canvas"]

#: The types in which the values of a call are passed.
_TYPES = {
    "id": "uuid",
    **dict.fromkeys(("kind", "deployment", "queue", *new_rows.COPIED), "text"),
    **dict.fromkeys(("payload", "canvas"), "jsonb"),
    **dict.fromkeys(("run_after", "start", "expires", "due"), "interval"),
    **dict.fromkeys(("asleep", "send"), "boolean"),
}


def has_no_control(kinds: str) -> str:
    """Return the SQL condition that no ``KindControl`` may reject or limit calls of ``kinds``.

    :param kinds: SQL of the type ``text``. Unless both sides of ``=`` have that type, a new
        connection reads all ``=`` operators from PostgreSQL's catalogue
    """
    return f"""NOT EXISTS (
    SELECT FROM operations_kindcontrol AS control WHERE control.kind::text = {kinds} AND (
        NOT accepting OR shed_until > statement_timestamp()
        OR rate IS NOT NULL OR max_running IS NOT NULL
    )
)"""


def _insert(value: str, *, source: str, kinds: str) -> str:
    """Return the statement that inserts calls, unless a ``KindControl`` restricts their tasks.

    Such a control may reject a call or hold it back, which ``acceptance`` must decide.

    :param value: the SQL for a value of a call, with ``{}`` for the value's name
    """
    given = {name: f"{value.format(name)}::{type}" for name, type in _TYPES.items()}
    unchanged = "id", "kind", "payload", "deployment", "queue", "canvas", "asleep"
    insert = new_rows.insert(
        **new_rows.PLAIN_CALL,
        **new_rows.copied(value),
        **{name: given[name] for name in unchanged},
        resource="''",
        rate_key=None,
        run_after=f"statement_timestamp() + {given['run_after']}",
        not_before=f"statement_timestamp() + {given['start']}",
        expires_at=f"statement_timestamp() + {given['expires']}",
        due_at=f"statement_timestamp() + {given['due']}",
        sent_at=f"CASE WHEN {given['send']} THEN statement_timestamp() END",
    )
    return f"""
{insert}
{source} WHERE {has_no_control(kinds)}
RETURNING created_at
"""


_INSERT_ONE = _insert("%({})s", source="", kinds="%(kind)s::text")
_RECORD = ", ".join(f"{name} {type}" for name, type in _TYPES.items())
_INSERT_MANY = _insert(
    "call.{}",
    source=f"FROM jsonb_to_recordset(%(calls)s::jsonb) AS call ({_RECORD})",
    kinds="ANY(%(kinds)s::text[])",
)


def accept(calls: Sequence[Row]) -> datetime | None:
    """Insert the calls in this order, in one statement.

    :param calls: the columns of each call, including those from :func:`times`
    :returns: their ``created_at``; or None if nothing was inserted, because a ``KindControl``
        restricts one of the tasks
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


#: Postpones ``due_at`` for calls that their caller is still to publish. A ``sent_at`` later than
#: ``created_at`` shows that a dispatcher has sent the call instead.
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
    """Stop further calls from being merged into a ``unique`` call.

    The call still waits for the transactions that have already merged calls into it.
    """
    execute(_CLOSE_UNIQUE_KEY, {"id": id})


_WITHDRAW = """
WITH withdrawn AS (
    DELETE FROM operations_operation
    WHERE id = ANY(%(ids)s::uuid[]) AND (state = 'pending' AND epoch IS NULL) IS TRUE
      AND (sent_at IS NULL OR NOT %(if_unsent)s)
    RETURNING id
), record AS (
    DELETE FROM operations_idempotencyrecord WHERE operation_id IN (SELECT id FROM withdrawn)
)
SELECT id FROM withdrawn
"""


def withdraw(ids: Sequence[uuid.UUID], *, if_unsent: bool = False) -> set[uuid.UUID]:
    """Delete calls whose caller gets an error, unless they have begun. Return the deleted ids.

    :param if_unsent: also keep calls that the dispatcher has sent, whose messages would still run
    """
    rows = fetch_all(_WITHDRAW, {"ids": array(ids), "if_unsent": if_unsent})
    return {row["id"] for row in rows}
