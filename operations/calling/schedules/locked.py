"""The common interface of declared and stored schedules, which the module ``ticks`` fires.

A tick is one time at which a schedule is due.
"""

import json
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, NamedTuple

from operations.calling.submission import Submission
from operations.definitions import Kind, registry
from operations.definitions.timetable import TICK, Timetable

#: SQL that precedes the statement that locks due schedules. The short lock timeout keeps users'
#: transactions from holding up the dispatcher. The owner's foreign key is checked at once, so that
#: a locked user row fails only one tick, and not the commit of the whole batch.
IMPATIENTLY = "SET LOCAL lock_timeout = '50ms'; SET CONSTRAINTS ALL IMMEDIATE;"


class Locked(SimpleNamespace):
    """The columns of a schedule whose row this transaction has locked."""

    name: str
    #: The operation's name. Empty for housekeeping, which creates no calls.
    kind: str
    #: "allow", "skip", or empty to use the operation's own ``overlap`` option.
    overlap: str
    paused: bool
    timetable: Timetable
    next_at: datetime
    last_operation: uuid.UUID | None
    now: datetime

    def submission(self, tick: datetime | None) -> Submission:
        """Return the call to create for this tick, with its arguments."""
        raise NotImplementedError

    @staticmethod
    def record(outcomes: Sequence[Outcome]) -> None:
        """Write each outcome to its schedule's row. All the schedules must be of this class."""
        raise NotImplementedError

    def following_tick(self) -> datetime:
        """Return the tick after ``next_at``, leaving out any that have already passed.

        So after downtime, a schedule fires only once to catch up.
        """
        return self.timetable.next_after(max(self.now, self.next_at), self.next_at)


class Outcome(NamedTuple):
    """The result of firing one tick, to be written to the schedule's row."""

    row: Locked
    next_at: datetime
    #: When a dispatcher should next look at the schedule.
    due_at: datetime | None
    operation: uuid.UUID | None = None
    #: Why no call was created although the schedule was due.
    problem: str = ""
    #: The text after ``problem``. It may come from the project's middleware, so pages may hide it.
    detail: str = ""


def kind_named(name: str) -> Kind:
    """Return the operation with this name, following an old name to the renamed operation."""
    return registry.get(registry.get(name).alias_of or name)


def with_tick(captured: dict[str, Any] | None, tick: datetime | None) -> str | None:
    """Return JSON for a call's ``captured`` column, with the tick for ``claim.scheduled_for``."""
    if tick is not None:
        captured = (captured or {}) | {TICK: tick.astimezone(UTC).isoformat()}
    return json.dumps(captured) if captured else None
