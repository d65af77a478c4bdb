"""Holds back the calls of a group while Celery makes them, so that one statement stores them all.

Celery starts the first members of a generator while it is still producing the others, and the
generator may rely on that. So the calls of a slow one are not held for long.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, TypeVar

from operations.celery.caller import blocking, borrowing, inserting, outgoing
from operations.celery.caller.storing import Call
from operations.database.dedicated import dedicated
from operations.observability import logs

log = logs.get_logger(__name__)
T = TypeVar("T")

#: The most calls, and about the most bytes of their bodies, that are held at once.
MOST_CALLS, MOST_BYTES = 1_000, 4_000_000
#: A generator is slow if it takes so many seconds for one member.
SLOW = 0.5
#: The seconds after which a generator's calls are stored even if it never continues.
LONGEST_HOLD = 2.0


class Group:
    def __init__(self, *, is_lazy: bool) -> None:
        self.place: object = borrowing.place()
        self._is_lazy, self._added_at = is_lazy, time.monotonic()
        self._held: list[Call] = []
        #: The members that are stored when the running task has left its transaction.
        self.postponed: list[Call] = []
        self._bytes = 0
        self._timer: threading.Timer | None = None
        self._is_overdue = self._has_begun = False
        #: How many of the held calls the timer has stored.
        self._stored = 0
        self.answers: dict[tuple[Any, ...], Any] = {}

    def add(self, call: Call, producer: Any) -> None:
        if not call.can_be_held():
            self.flush(producer)
            outgoing.store_or_send([call], producer)
            return
        self._held.append(call)
        self._bytes += len(call.message.body)
        if call.is_follow_up:
            return  # all or none: after a lost worker, the rest would get another group id
        # A chord has read the start of its header before this group began, at an unknown pace.
        may_begin_chord = not self._has_begun and any(map(call.options.get, ("chord", "chain")))
        self._has_begun = True
        is_slow = self._is_lazy and (may_begin_chord or time.monotonic() - self._added_at > SLOW)
        is_full = len(self._held) >= MOST_CALLS or self._bytes >= MOST_BYTES
        if is_slow or is_full or self._is_overdue:
            self.flush(producer)
        elif self._is_lazy and self._timer is None and borrowing.commits_at_once():
            self._timer = threading.Timer(LONGEST_HOLD, self._leave_to_dispatcher)
            self._timer.start()
        self._added_at = time.monotonic()

    def flush(self, producer: Any) -> None:
        if timer := self._timer:
            self._timer = None
            timer.cancel()
            timer.join()
            self._is_overdue = False
        stored, calls = self._held[: self._stored], self._held[self._stored :]
        self._held, self._stored, self._bytes = [], 0, 0
        if stored:
            blocking.query(partial(outgoing.hand_over, stored, producer))
        if calls:
            broker = calls[0].task.app.producer_pool.connections.connection
            # As ``send_task()`` does, which may have returned by now.
            with broker._reraise_as_library_errors():
                blocking.query(partial(outgoing.store_or_send, calls, producer))

    def _leave_to_dispatcher(self) -> None:
        """On the timer's thread, which must not use the caller's connections to the broker."""
        self._is_overdue = True
        calls = self._held.copy()
        try:
            with dedicated():
                borrowing.write(calls[0].task.app, partial(inserting.insert, calls, can_send=False))
            self._stored = len(calls)
        except Exception as error:  # noqa: BLE001  (the caller tries again, and gets the error)
            log.warning(
                "group_not_stored", extra={"task": calls[0].task.name, "reason": str(error)}
            )


_current: ContextVar[Group | None] = ContextVar("group_of_calls", default=None)


def current() -> Group | None:
    """None also on another thread, and in a transaction that the group's generator has begun."""
    group = _current.get()
    return group if group and group.place == borrowing.place() else None


def once(question: Callable[..., T], *about: Any) -> T:
    """Ask about the configuration only once for a whole group. Celery is slow to read it."""
    group, key = _current.get(), (question, *about)
    answers: dict[Any, T] = group.answers if group and group.place else {}
    if key not in answers:
        answers[key] = question(*about)
    return answers[key]


@contextmanager
def collecting(producer: Any, *, is_lazy: bool) -> Iterator[None]:
    """After an error the earlier members are stored too, since Celery would have sent them."""
    if current():
        yield
        return
    token = _current.set(group := Group(is_lazy=is_lazy))
    try:
        yield
    finally:
        _current.reset(token)
        group.place = None  # a copy of the context may outlive this block
        group.flush(producer)
