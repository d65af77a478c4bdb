"""Replaces the messages that workers have dropped because a merging caller had locked the call.

A worker can't mark a locked call as unsent. So the worker leaves a heartbeat row without a claim,
as ``claims.note_locked`` does, and the dispatcher marks the call once the lock is gone. The search
for lost messages would come so late that a debounced call with newer arguments could start first.
"""

import uuid

from operations.store.claiming.claims import LOCK_NOTED_FOR
from operations.store.database import execute, finds

_NOTE = f"""
INSERT INTO operations_heartbeat AS beat (operation, claimed_by, expires_at)
VALUES (%(id)s, '', statement_timestamp() + {LOCK_NOTED_FOR})
ON CONFLICT (operation) DO UPDATE SET expires_at = excluded.expires_at WHERE beat.claimed_by = ''
"""
#: The call was found locked after its latest message was sent, according to the heartbeat ``beat``.
_IS_DROPPED = f"""id = beat.operation
    AND (state = 'pending' AND sent_at < beat.expires_at - {LOCK_NOTED_FOR}) IS TRUE"""


def _dropped(lock: str = "") -> str:
    """Return a query for the calls that need a new message. ``LIMIT`` keeps it on their index."""
    return f"""
    SELECT id FROM operations_heartbeat AS beat, LATERAL (
        SELECT id FROM operations_operation WHERE {_IS_DROPPED} LIMIT 1 {lock}
    ) AS dropped
    WHERE beat.claimed_by = '' ORDER BY beat.operation"""


DROPPED = _dropped()
_MARK_UNSENT = f"""
UPDATE operations_operation SET sent_at = NULL, due_at = statement_timestamp()
WHERE id = ANY(ARRAY({_dropped("FOR NO KEY UPDATE SKIP LOCKED")}))
"""


def note(id: uuid.UUID) -> None:
    """Record that a worker is dropping this call's message."""
    execute(_NOTE, {"id": id})


def mark_unsent() -> None:
    """Make the calls whose message was dropped due again, unless they are still locked."""
    if finds(f"{DROPPED} LIMIT 1", {}):
        execute(_MARK_UNSENT, {}, indexed=True)
