"""Saving, pausing and deleting stored schedules, in the caller's transaction.

Each change locks the row before it reads the clock, so it comes wholly before or after a tick.
"""

from collections.abc import Iterator
from dataclasses import asdict
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

from django.db import transaction

from operations.database import execute, fetch_all, fetch_one
from operations.kinds import registry
from operations.kinds.timetable import AUDIT_CACHES, PRUNE, Timetable, timetable_problems
from operations.submission import Submission

MAX_NAME_LENGTH = 150


def is_declared(name: str) -> bool:
    """Whether this process declares a schedule of this name."""
    return name in (PRUNE, AUDIT_CACHES) or any(
        name in (kind.name, *kind.aliases) for kind in registry.kinds() if kind.cron or kind.every
    )


def _is_name(name: object) -> bool:
    return isinstance(name, str) and 0 < len(name) <= MAX_NAME_LENGTH and name.isprintable()


def problems(
    name: str, every: timedelta | None, cron: str, timezone: str, overlap: str
) -> Iterator[tuple[str, str]]:
    """Each option that cannot work, and why."""
    if not _is_name(name):
        yield "name", f"name must be a string of 1 to {MAX_NAME_LENGTH} printable characters."
    elif is_declared(name):
        yield "name", f"name {name!r} belongs to a schedule that code declares."
    if overlap not in ("", "allow", "skip"):
        yield "overlap", f"overlap {overlap!r} is neither 'allow' nor 'skip'."
    if every is None and not cron:
        yield "cron", "a schedule needs cron or every."
    else:
        yield from timetable_problems(every, cron, timezone)


def timetable_of(row: Any) -> Timetable:
    return Timetable(row.every, row.cron, row.timezone)


#: It leaves the timetable of an existing row, and returns it.
_SAVE = """
INSERT INTO operations_storedschedule
    (name, every, cron, timezone, next_at, due_at, kind, overlap, owner_id, scope, priority,
     payload, validated, payload_revision, captured, problem)
VALUES (%(name)s, %(every)s, %(cron)s, %(timezone)s, %(next_at)s, %(next_at)s, %(kind)s,
    %(overlap)s, %(owner)s, %(scope)s, %(priority)s, %(payload)s::jsonb, %(validated)s,
    %(payload_revision)s, %(captured)s::jsonb, '')
ON CONFLICT (name) DO UPDATE
SET kind = excluded.kind, overlap = excluded.overlap, owner_id = excluded.owner_id,
    scope = excluded.scope, priority = excluded.priority, payload = excluded.payload,
    validated = excluded.validated, payload_revision = excluded.payload_revision,
    captured = excluded.captured, problem = ''
RETURNING every, cron, timezone, next_at, due_at, clock_timestamp() AS now
"""
_RETIME = """
UPDATE operations_storedschedule
SET every = %(every)s, cron = %(cron)s, timezone = %(timezone)s, next_at = %(next_at)s,
    due_at = CASE WHEN due_at IS NOT NULL THEN %(next_at)s END
WHERE name = %(name)s
"""


def save(name: str, timetable: Timetable, overlap: str, submission: Submission) -> None:
    """Create or replace a schedule whose ticks repeat this validated submission.

    A pause stays. So does the next tick, if it is due or the timetable is the same.
    """
    assert submission.input is not None
    (clock,) = fetch_all("SELECT statement_timestamp() AS now", {})
    values = submission.columns() | asdict(timetable)
    values |= {
        "name": name,
        "overlap": overlap,
        "payload": submission.input.payload,
        "validated": submission.input.validated,
        "next_at": timetable.next_after(clock["now"]),
    }
    with transaction.atomic():
        old = SimpleNamespace(**fetch_all(_SAVE, values)[0])
        if timetable_of(old) != timetable:
            is_due = old.due_at is not None and old.next_at <= old.now
            next_at = old.next_at if is_due else timetable.next_after(old.now)
            execute(_RETIME, values | {"next_at": next_at})


_LOCK = """
WITH locked AS MATERIALIZED (
    SELECT * FROM operations_storedschedule WHERE name = %(name)s FOR UPDATE
)
SELECT *, clock_timestamp() AS now FROM locked
"""
_SET_TIMES = """
UPDATE operations_storedschedule SET next_at = %(next_at)s, due_at = %(due_at)s WHERE id = %(id)s
"""


def lock(name: str) -> SimpleNamespace | None:
    """Lock a schedule, and return its columns and ``now``."""
    row = fetch_one(_LOCK, {"name": name}) if _is_name(name) else None
    return None if row is None else SimpleNamespace(**row)


def set_paused(row: SimpleNamespace, paused: bool) -> bool:
    """Pause or resume a locked schedule. Returns whether that changed it."""
    if paused == (row.due_at is None):
        return False
    next_at = row.next_at
    if not paused and next_at <= row.now:
        next_at = timetable_of(row).next_after(row.now, next_at)
    execute(_SET_TIMES, {"id": row.id, "next_at": next_at, "due_at": None if paused else next_at})
    return True


def delete(name: str) -> bool:
    """Returns whether the schedule existed."""
    sql = "DELETE FROM operations_storedschedule WHERE name = %(name)s"
    return _is_name(name) and bool(execute(sql, {"name": name}))
