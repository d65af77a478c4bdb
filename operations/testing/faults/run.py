"""The state of one extra run. The watchers report each event here, and the fault strikes here."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import pytest

from operations.testing import helpers
from operations.testing.faults.effects import Request
from operations.testing.faults.hooks import frames_in_attempt, sites_of
from operations.testing.faults.records import Attempt, Event, EventType, Outcome
from operations.testing.faults.report import Tally
from operations.testing.faults.rows import Rows

_MOST_EVENTS = 5_000
#: The simulated death of a process.
Killed = helpers._Crash


class Stop(pytest.fail.Exception):  # type: ignore[name-defined]
    """Ends an extra run. ``except Exception`` misses it, and pytest still resets its fixtures."""


class Run:
    """:param fault: a ``Fault``, or None
    :param moves_clock: whether skipped waits also pass for ``timezone.now()``
    """

    def __init__(
        self, fault: Any, declared: list[str], tally: Tally, *, moves_clock: bool = False
    ) -> None:
        self.fault, self.declared, self.tally = fault, declared, tally
        self.moves_clock = moves_clock
        #: The outcomes of the episodes that have ended, and the facts of the one that is open.
        self.outcomes: list[Outcome] = []
        self.attempts: list[Attempt] = []
        self.rows = Rows()
        #: Where the fault has struck, the errors that it has raised, and a race's second call.
        self.victim: Attempt | None = None
        self.struck: Event | None = None
        self.errors: list[BaseException | None] = []
        self.second: Attempt | None = None
        self.thread: threading.Thread | None = None
        #: Why the run proves nothing. A run that is over without a doubt may still be judged.
        self.doubt = ""
        self.is_over = False
        self.skipped = 0.0
        self._local = threading.local()

    @property
    def now(self) -> Attempt | None:
        """This thread's running attempt."""
        return getattr(self._local, "attempt", None)

    @contextmanager
    def running(self, attempt: Attempt | None) -> Iterator[None]:
        previous, self._local.attempt = self.now, attempt
        try:
            yield
        finally:
            self._local.attempt = previous

    @contextmanager
    def unwatched(self) -> Iterator[None]:
        """Leave out what a mock or a backend does inside one event."""
        previous, self._local.is_unwatched = getattr(self._local, "is_unwatched", False), True
        try:
            yield
        finally:
            self._local.is_unwatched = previous

    def watched(self) -> Attempt | None:
        """Return the attempt that is about to act. One that is killed must do nothing more."""
        if (attempt := self.now) is None or getattr(self._local, "is_unwatched", False):
            return None
        if self.is_over:
            raise Stop
        if attempt.is_killed:
            raise Killed
        return attempt

    def give_up(self, doubt: str) -> NoReturn:
        self.doubt, self.is_over = self.doubt or doubt, True
        raise Stop

    def is_target(self, attempt: Attempt) -> bool:
        """Return whether the fault is meant for this attempt."""
        fault = self.fault
        is_episode = fault is not None and fault.episode == len(self.outcomes)
        return is_episode and self.attempts[fault.index : fault.index + 1] == [attempt]

    def is_involved(self, attempt: Attempt) -> bool:
        if self.is_target(attempt) or attempt is self.second:
            return True
        return attempt.id is not None and attempt.id in {
            each.id for each in (self.victim, self.second) if each
        }

    def note(self, type: EventType, subject: str, request: Request | None = None) -> Event:
        attempt, frames = self.now, frames_in_attempt()
        assert attempt is not None
        if len(attempt.events) >= _MOST_EVENTS:
            self.give_up("" if attempt is self.second else "a task or view does too much")
        stack = sites_of(frames)
        attempt.visits[type, subject, stack] += 1
        functions = {(each.f_globals.get("__name__"), each.f_code.co_name) for each in frames}
        is_inner = bool(attempt.kind) or ("django.core.handlers.base", "_get_response") in functions
        # ``@idempotent`` keeps a second, equal request out.
        is_held = any(
            str(module).startswith("operations.http.idempotency") for module, _ in functions
        )
        is_held |= attempt.is_locked or any(lease.held for lease in attempt.leases)
        is_free = not (is_held or attempt.transactions.holding)
        event = Event(type, subject, stack, attempt.visits[type, subject, stack], is_free, is_inner)
        event.request = request
        attempt.events.append(event)
        is_due = self.fault and not self.victim and self.is_target(attempt)
        if is_due and self.fault and event.place == self.fault.event.place:
            self.victim, self.struck = attempt, event
        return event

    def finish(self, event: Event) -> None:
        """Note that the event has taken place."""
        if self.fault and event is self.struck:
            self.fault.strike(self)

    def keep_result(self, task: Any, function: Any) -> Any:
        """Call a task's function, and keep its result for a test that has called it directly."""
        result = function()
        if self.now and self.now.name == task.name:
            self.now.result = result
        return result

    def sleep(self, attempt: Attempt, seconds: Any) -> None:
        """Skip a sleep. A second call that sleeps, unlike the first, is waiting for a lock."""
        if attempt is self.second and self.fault and not self.fault.attempt.has_slept:
            self.give_up("")
        self.skipped += seconds
