"""Ends all work in a copy of a database, without triggering anything further.

An ordinary cancellation would still run a compensation, a chord's ``link_error`` or a chain's next
call. On a copy, those would repeat what the original database's workers do.
"""

import json

from operations.store.database import execute
from operations.store.ending import cancellation, operation_errors

_DISCARD = """
UPDATE operations_deadletter
SET state = 'discarded', decided_by_id = %(by)s, decided_at = statement_timestamp(),
    reason = %(reason)s
WHERE state IN ('open', 'discarding')
"""
_ANNOUNCE = """
UPDATE operations_operation SET announced = true
WHERE announced IS NULL AND kind LIKE 'celery:%%' AND state = 'cancelled'
"""
_DELETE_CHORDS = """
WITH parts AS (DELETE FROM operations_chordpart) DELETE FROM operations_chord
"""
#: Deletes the successes that wait to be reported, since reporting one would send its links.
_DELETE_UNREPORTED = "DELETE FROM operations_unreportedsuccess"
_PAUSE_STORED = "UPDATE operations_storedschedule SET due_at = NULL WHERE due_at IS NOT NULL"
_PAUSE_DECLARED = """
UPDATE operations_schedule SET paused = true WHERE NOT paused AND name <> ALL(%(spared)s::text[])
"""


def cancel_all() -> int:
    """Cancel each call that is pending, running or dead. Return how many."""
    error = operation_errors.of_refusal("copied", "It was unfinished when the database was copied.")
    rows = cancellation.cancel_where(
        "o.state IN ('pending', 'running', 'dead')", error=json.dumps(error)
    )
    execute(_ANNOUNCE, {})
    execute(_DELETE_CHORDS, {})
    execute(_DELETE_UNREPORTED, {})
    return len(rows)


def discard_letters(*, by: int | None, reason: str) -> int:
    """Discard each unsettled dead letter, so that no replay can include it. Return how many."""
    return execute(_DISCARD, {"by": by, "reason": reason})


def pause_schedules(*, spared: list[str]) -> int:
    """Pause all stored schedules, and all declared ones except ``spared``. Return how many."""
    return execute(_PAUSE_STORED, {}) + execute(_PAUSE_DECLARED, {"spared": spared})
