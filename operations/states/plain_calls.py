"""Acceptance of calls that have no key, owner or option: (nothing) → pending.

A web process often makes one call on a new connection, where PostgreSQL would take longer to plan
the statement of ``acceptance`` than to run the whole view.
"""

import json
from collections.abc import Sequence
from datetime import datetime

from operations.database import Row, array, fetch_all
from sekali.conf import conf

#: An operator's control may refuse a call or hold it back, which ``acceptance`` decides.
_INSERT = """
INSERT INTO operations_operation
    (id, kind, payload, scope, priority, request_id, traceparent, captured, deployment, queue,
     run_after, not_before, asleep, expires_at, sent_at, due_at, created_at,
     validated, payload_revision, resource, state, claimed_by, effects_began, attempts, losses,
     bugs, deferrals, version)
SELECT id, kind, payload, scope, priority, request_id, traceparent, captured::jsonb, deployment,
    queue, statement_timestamp() + run_after, statement_timestamp() + start, asleep,
    statement_timestamp() + expires, CASE WHEN send THEN statement_timestamp() END,
    statement_timestamp() + due, statement_timestamp(),
    '', '1', '', 'pending', '', false, 0, 0, 0, 0, 1
FROM jsonb_to_recordset(%(calls)s::jsonb) AS call (
    id uuid, kind text, payload jsonb, scope text, priority smallint, request_id text,
    traceparent text, captured text, deployment text, queue text,
    run_after interval, start interval, asleep boolean, expires interval, send boolean, due interval
)
WHERE NOT EXISTS (
    SELECT FROM operations_kindcontrol AS control WHERE control.kind = ANY(%(kinds)s::text[]) AND (
        NOT accepting OR shed_until > statement_timestamp()
        OR rate IS NOT NULL OR max_running IS NOT NULL
    )
)
RETURNING created_at
"""


def accept(calls: Sequence[Row]) -> datetime | None:
    """Insert the calls in this order, in one statement.

    :param calls: the columns of each, with those of :func:`times`
    :returns: the time of acceptance; None if a kind has a control, and nothing was inserted
    """
    parameters = {"calls": json.dumps(calls), "kinds": array({call["kind"] for call in calls})}
    rows = fetch_all(_INSERT, parameters, prepared=True)
    return rows[0]["created_at"] if rows else None


def times(run_after: float | None, expires: float | None, *, can_send: bool) -> Row:
    """Both are seconds from now. In the result, ``send`` tells the caller to publish the call."""
    start = max(run_after or 0, 0)
    send = can_send and not start
    due = conf.SEKALI_LOST_MESSAGE_AGE if send else start
    seconds = {"run_after": run_after, "start": start, "expires": expires, "due": due}
    intervals = {name: f"{each:.6f} s" for name, each in seconds.items() if each is not None}
    return intervals | {"asleep": start > 0, "send": send}
