"""A second, equal call or POST runs between a read and the change that depends on that read.

The result is compared with the two calls in turn. The second call has its own thread, but must use
the test's database connections to see the test's rows. PostgreSQL can't make it wait there, so it
starts only while the first call holds no lock.
"""

import contextvars
import copy
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from django.db import connections

from operations.testing.faults import recovery
from operations.testing.faults.comparison import Comparison
from operations.testing.faults.fault import Fault, Harm
from operations.testing.faults.records import Attempt, Event
from operations.testing.faults.run import Killed, Run, Stop

#: A second call that stays at one instruction for this many looks, 0.1 s apart, waits for a lock.
_MOST_LOOKS = 20
_MOST_RACES = 4
_LOCK_ROW = "Read and change the row under select_for_update(no_key=True) (guides/leases.md)."
_UNIQUE = (
    "Add a unique constraint, or lock a row that both calls need before this read "
    "(guides/leases.md)."
)
_LEASE = "Put @leased on the task, so that two calls take turns (guides/leases.md)."
_CONDITIONAL = (
    "Change the status with a conditional update(), and call delay() only if that has found the "
    "row (guides/habits.md)."
)


def plan(episode: int, index: int, attempt: Attempt) -> Iterator[Fault]:
    """Choose the last read before each change, and each read of a model that changes later."""
    events = [event for event in attempt.events if event.is_inner]
    of_changed: list[Event] = []
    last_reads: list[Event] = []
    read = None
    for position, event in enumerate(events):
        is_read = event.type == "read" or (event.request and not event.is_effect)
        if is_read and event.is_free and event.stack and event.visit == 1:
            later = {e.subject for e in events[position:] if e.is_change or e.type == "cache"}
            of_changed += [event] * (event.subject in later)
            read = event
        elif event.is_change and read:
            last_reads.append(read)
            read = None
    if attempt.repeat and any(event.is_change for event in events):
        for event in list(dict.fromkeys(of_changed + last_reads))[:_MOST_RACES]:
            yield Race(episode, index, attempt, event, is_fallback=event not in of_changed)


class InTurn(Fault):
    """The second call runs after the first."""

    includes_next = True

    def after_attempt(self, run: Run) -> None:
        if run.victim:
            _run_second(run)


class Race(Fault):
    includes_next = True

    @property
    def text(self) -> str:
        what = "call" if self.attempt.kind else "POST"
        read = "this read of " * (self.event.type == "read") + self.event.label
        return f"a second, equal {what} runs just after {read}"

    def id_of(self, harm: Harm) -> str:  # noqa: ARG002
        return f"{self.site.function}:race:{self.event.subject.removeprefix('the ')}"

    @property
    def is_note(self) -> bool:
        return not self.attempt.has_arguments

    def reference(self) -> Fault:
        return InTurn(self.episode, self.index, self.attempt, self.event)

    def strike(self, run: Run) -> None:
        assert run.victim is not None
        run.victim.transactions.share()
        _run_second(run)

    def judge(self, run: Run, compared: Comparison) -> Harm | None:
        first, second, is_task = run.victim, run.second, bool(self.attempt.kind)
        if not (first and second and any(event.is_change for event in second.events)):
            return None  # the second call has stood back
        if {first.state, second.state} != {self.attempt.state}:
            return None  # the conflict has raised an error
        for (event, *_), *_ in compared.repeats():
            text = f"{event.label} goes out twice"
            return Harm("race", event.subject, text, _LEASE if is_task else _CONDITIONAL)
        for subject, text in compared.extra_rows():
            # A row that doesn't exist yet can't be locked.
            return Harm(
                "race", subject, text, _UNIQUE if subject == self.event.subject else _LOCK_ROW
            )
        if (harm := _wrong_value(first, compared)) is None and compared.has_open_calls:
            run.doubt = "a race stores a call twice, but the test doesn't run that call"
        return harm


def _wrong_value(first: Attempt, compared: Comparison) -> Harm | None:
    """Find a lost update, or a number that two rows share. Other values may depend on the order."""
    has_effects = any(event.is_effect for event in first.events)
    for (subject, text), have, _ in compared.wrong_numbers():
        if not (have == 1 and has_effects and recovery.may_count_attempts(first)):
            return Harm("race", subject, text, _LOCK_ROW)
    for (subject, text), have, want in compared.wrong_values():
        if len(want) == want.total() > len(have) and not want.keys() & {"True", "None"}:
            return Harm("race", subject, f"{text}, so two rows have the same value", _LOCK_ROW)
    return None


def _run_second(run: Run) -> None:
    """Run the second call to its end, or stop the run if that call waits for the first."""
    assert run.victim is not None
    repeat, copies = run.victim.repeat, [_share(db) for db in connections.all()]

    def call() -> None:
        for db in copies:
            db._thread_ident = threading.get_ident()
            connections[db.alias] = db
        try:
            with suppress(Stop, Killed):
                repeat()
        except Exception:  # noqa: BLE001
            if not run.is_over:
                run.doubt = "the second call can't be made"

    run.thread = threading.Thread(target=contextvars.Context().run, args=[call], daemon=True)
    run.thread.start()
    try:
        _wait(run.thread)
    finally:
        if run.thread.is_alive():
            run.is_over = True
            for db in copies:
                _cut_off(db)
    if run.is_over:
        raise Stop


def _wait(thread: threading.Thread) -> None:
    looks, previous = 0, None
    while thread.is_alive() and looks < _MOST_LOOKS:
        thread.join(0.1)
        frame = sys._current_frames().get(thread.ident or 0)
        place = frame and (frame, frame.f_lasti)
        looks, previous = (looks + 1 if place == previous else 0), place


def _share(db: Any) -> Any:
    """Return a copy that uses the same session, and sees the open blocks as those of a test."""
    shared = copy.copy(db)
    for name, value in vars(db).items():
        if name.startswith("sekali_") or (callable(value) and hasattr(type(db), name)):
            is_tests = type(value).__name__ == "_DatabaseFailure"
            if not is_tests:
                del vars(shared)[name]
    shared.atomic_blocks = [copy.copy(block) for block in db.atomic_blocks]
    for block in shared.atomic_blocks:
        block._from_testcase = True
    shared.savepoint_ids, shared.run_on_commit = list(db.savepoint_ids), []
    shared.execute_wrappers = []
    return shared


def _cut_off(db: Any) -> None:
    """Keep a second call that wakes up later from using the session."""
    if db.connection and db.atomic_blocks and not db.atomic_blocks[0]._from_testcase:
        db.connection.rollback()
        db.connection.autocommit = True
    db.connection, db.closed_in_transaction, db.needs_rollback = None, True, True

    def refuse() -> None:
        raise Stop

    db.connect = refuse
