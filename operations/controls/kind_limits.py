"""Rate limit and concurrency limit of a kind: how many operations the dispatcher may enqueue now.

All dispatchers share the limits, and a lock on the row of the kind's control lets one at a time
use them. This only paces the messages, so that few are refused: the limits are enforced when an
attempt starts. Tokens in that row spread an operator's rate over the second. They also hold it
during a deploy, while workers of earlier releases do not log their starts.
"""

from django.db import transaction

from operations import states
from operations.database import INDEXES_ONLY
from operations.kinds import registry
from operations.states import Envelope, rates
from operations.states.shared_sql import IN_LINE
from sekali.database import sql_cursor

_LOCK_CONTROL = """
SELECT rate, max_running, tokens,
    extract(epoch FROM statement_timestamp() - refilled_at)::float8 AS seconds_since_refill
FROM operations_kindcontrol WHERE kind = %(kind)s AND NOT paused FOR UPDATE SKIP LOCKED
"""
_ADD_CONTROL = """
INSERT INTO operations_kindcontrol (kind, accepting, paused) SELECT %(kind)s, true, false
WHERE NOT EXISTS (SELECT FROM operations_kindcontrol WHERE kind = %(kind)s) ON CONFLICT DO NOTHING
"""
# An operation whose message was sent counts too, since it starts soon.
_COUNT_RUNNING = f"""
SELECT count(*) FROM operations_operation WHERE kind = %(kind)s
  AND ((state = 'running' AND due_at IS NOT NULL) OR ({IN_LINE} AND sent_at IS NOT NULL))
"""
_STORE_TOKENS = """
UPDATE operations_kindcontrol SET tokens = %(tokens)s, refilled_at = statement_timestamp()
WHERE kind = %(kind)s
"""


def enqueue_due(kind: str, limit: int, *, sendable: object = None) -> list[Envelope]:  # noqa: ARG001
    """Mark due operations of a kind as sent, as many as its limits allow.

    The caller publishes their messages after the commit. While another dispatcher has the lock on
    the kind, the result is empty.

    :param limit: operations at most, whatever the kind's own limits are
    :param sendable: deprecated and ignored
    """
    with transaction.atomic(), sql_cursor() as cursor:
        cursor.execute(INDEXES_ONLY)
        if kind in registry.rated():  # dispatchers take turns at a declared rate too
            cursor.execute(_ADD_CONTROL, {"kind": kind})
        cursor.execute(_LOCK_CONTROL, {"kind": kind})
        row = cursor.fetchone()
        if row is None:
            return []
        rate, max_running, tokens, seconds_since_refill = row
        if rate is not None:
            # Tokens for one second at most. Otherwise many operations would start at once after
            # an hour without work.
            tokens = min(max(1.0, rate), tokens + rate * seconds_since_refill)
            limit = min(limit, int(tokens))
        if max_running is not None:
            cursor.execute(_COUNT_RUNNING, {"kind": kind})
            (running,) = cursor.fetchone() or (0,)
            limit = min(limit, max_running - running)
        if limit > 0 and (room := rates.room_of_kind(registry.get(kind))):
            limit = min(limit, room.size)
        enqueued = []
        if limit > 0:
            enqueued = states.enqueue_due([kind], limit, counted=True)
        if rate is not None:
            cursor.execute(_STORE_TOKENS, {"kind": kind, "tokens": tokens - len(enqueued)})
    return enqueued
