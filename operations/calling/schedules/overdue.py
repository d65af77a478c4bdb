"""The declared and stored schedules that no dispatcher has fired in time."""

from operations.calling.schedules import declared
from operations.store.database import fetch_all

#: Seconds after its due time from which a schedule counts as overdue.
GRACE = 60

_OVERDUE = f"""
SELECT name, is_stored, extract(epoch FROM statement_timestamp() - next_at)::float8 AS seconds
FROM (
    SELECT name, next_at, false AS is_stored FROM operations_schedule WHERE NOT paused
    UNION ALL
    SELECT name, next_at, true FROM operations_storedschedule WHERE due_at IS NOT NULL
) AS schedule
WHERE next_at < statement_timestamp() - interval '{GRACE} seconds' ORDER BY next_at, name LIMIT 100
"""  # noqa: S608


def overdue() -> dict[str, float]:
    """Return the seconds by which up to 100 schedules are late, by name, without housekeeping."""
    return {
        row["name"]: row["seconds"]
        for row in fetch_all(_OVERDUE, {})
        if row["is_stored"]
        or (declared.is_declared(row["name"]) and row["name"] not in declared.CHORES)
    }
