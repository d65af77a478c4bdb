"""Lets a worker fork only while Sekali's threads rest, so that a child inherits no held lock.

A fork copies every lock, but only the thread that forks. The child can't replace all those locks,
since the threads run the project's code, and OpenSSL and the C library have locks of their own. So
each thread marks the places where it holds no lock, and stays in such a place during a fork.

The gate itself uses no lock. Each side sets its own variable first, and then reads the other's.
"""

import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache

from sekali.reporting import GuardedLogger

log = GuardedLogger("operations")

#: Seconds for which a fork waits for a thread.
PATIENCE = 5.0
#: While a fork waits for one thread, the others take a step this often, so claims don't expire.
_TURN = 0.2
_POLL = 0.001

#: For each thread that is about to fork, the seconds for which the others must stay at rest.
_holds: dict[int, float] = {}
_threads: dict[int, Thread] = {}
os.register_at_fork(after_in_child=_threads.clear)


class Thread(threading.Thread):  # noqa: TID251
    """A thread for which forks wait. It must do its own waiting inside :func:`resting`."""

    #: From when on a fork is safe beside this thread, on the monotonic clock.
    rests_at = math.inf
    #: Whether a fork has waited in vain for the current step. Later forks don't wait for it again.
    has_stalled = False
    #: The seconds by which a :class:`PlannedFork` extends this thread's next rest.
    hold = 0.0

    def run(self) -> None:
        _threads[threading.get_ident()] = self
        try:
            give_way()
            super().run()
        finally:
            _threads.pop(threading.get_ident(), None)


@contextmanager
def resting(after: float = 0) -> Iterator[None]:
    """Allow forks during a block that only waits, once it has lasted for ``after`` seconds."""
    if (thread := _threads.get(threading.get_ident())) is None:
        yield
        return
    thread.rests_at, thread.has_stalled = time.monotonic() + after, False
    try:
        yield
    finally:
        ended_at, thread.rests_at = time.monotonic(), math.inf
        while time.monotonic() - ended_at < max([thread.hold, *_holds.copy().values()]):
            thread.rests_at = 0
            time.sleep(_POLL)
            thread.rests_at = math.inf
        thread.hold = 0


def sleep(seconds: float) -> None:
    with resting():
        time.sleep(seconds)


def wait(event: threading.Event, seconds: float) -> bool:
    with resting():
        return event.wait(seconds)


def give_way() -> None:
    """Let a fork that is waiting go first."""
    if threading.get_ident() in _threads:
        with resting():
            pass


@cache
def install() -> None:
    """Make each fork of this process, and of its children, wait until the threads rest."""
    os.register_at_fork(before=_close, after_in_parent=_open, after_in_child=_holds.clear)


class PlannedFork:
    """A fork that waits by trying again and again, because its thread must not block."""

    def __init__(self) -> None:
        self._left, self._tried_at = PATIENCE, time.monotonic()

    def try_now(self, fork: Callable[[], None]) -> bool:
        """Call ``fork`` if the gate would not delay it, and return whether that was so."""
        # Don't count a long pause between two tries, in which the threads have gone on working.
        self._left -= min(time.monotonic() - self._tried_at, _TURN)
        self._tried_at = time.monotonic()
        _hold_threads(PATIENCE)
        working = _working()
        if self._left > 0 and not all(thread.has_stalled for thread in working):
            if self._left > 2 * _TURN:
                _hold_threads(_TURN)
            return False
        for thread in working:
            thread.has_stalled = True
        fork()
        _hold_threads(0)
        return True


def _hold_threads(seconds: float) -> None:
    for thread in _threads.copy().values():
        thread.hold = seconds


def _close() -> None:
    own, give_up_at = threading.get_ident(), time.monotonic() + PATIENCE
    _holds[own] = PATIENCE
    while working := _working():
        left = give_up_at - time.monotonic()
        if left <= 0 or all(thread.has_stalled for thread in working):
            _give_up_on(working)
            return
        # Allow no steps near the end, so that only a stalled thread is at work during the fork.
        if left > 2 * _TURN:
            _holds[own] = _TURN
        time.sleep(_POLL)
        _holds[own] = PATIENCE


def _open() -> None:
    _holds.pop(threading.get_ident(), None)


def _working() -> list[Thread]:
    own, now = threading.get_ident(), time.monotonic()
    return [each for id, each in _threads.copy().items() if id != own and each.rests_at > now]


def _give_up_on(threads: list[Thread]) -> None:
    for thread in threads:
        thread.has_stalled = True
    reason = (
        "A thread is still at work, so the new child process may hang on one of its locks. From "
        'Celery 5.7 on, worker_pool_start_method = "spawn" avoids the forks of a celery worker.'
    )
    names = [thread.name for thread in threads]
    log.warning("fork_not_safe", extra={"reason": reason, "threads": names})
