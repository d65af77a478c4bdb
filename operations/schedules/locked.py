"""What ``ticks`` needs to know about a schedule, whichever table it is in."""

import json
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, NamedTuple

from operations.kinds import Kind, registry
from operations.kinds.timetable import TICK, Timetable
from operations.submission import Submission

#: Comes before the statement that locks due schedules. Locks of users' transactions must not hold
#: up the dispatcher. The owner's foreign key is checked at once, so that a locked user fails one
#: tick and not the commit of all.
IMPATIENTLY = "SET LOCAL lock_timeout = '50ms'; SET CONSTRAINTS ALL IMMEDIATE;"


class Locked(SimpleNamespace):
    """The columns of a schedule whose row this transaction has locked."""

    name: str
    #: Empty for housekeeping, which creates no operations.
    kind: str
    #: Empty if the kind decides.
    overlap: str
    paused: bool
    timetable: Timetable
    next_at: datetime
    last_operation: uuid.UUID | None
    now: datetime

    def submission(self, tick: datetime | None) -> Submission:
        """The operation of a tick, with its input."""
        raise NotImplementedError

    @staticmethod
    def record(outcomes: Sequence["Outcome"]) -> None:
        """Write the outcomes to their rows, which are all of this class."""
        raise NotImplementedError

    def following_tick(self) -> datetime:
        """It is always in the future, so after downtime there is one run to catch up."""
        return self.timetable.next_after(max(self.now, self.next_at), self.next_at)


class Outcome(NamedTuple):
    """What became of a tick."""

    row: Locked
    next_at: datetime
    #: When to look at the row again.
    due_at: datetime | None
    operation: uuid.UUID | None = None
    #: Why the tick created no operation.
    problem: str = ""


def kind_named(name: str) -> Kind:
    """A schedule follows its kind to a new name."""
    return registry.get(registry.get(name).alias_of or name)


def with_tick(captured: dict[str, Any] | None, tick: datetime | None) -> str | None:
    """The ``captured`` column of an operation, from which its claim reads ``scheduled_for``."""
    if tick is not None:
        captured = (captured or {}) | {TICK: tick.astimezone(UTC).isoformat()}
    return json.dumps(captured) if captured else None
