"""The soft time limit interrupts a handler, and no other code of the worker.

Celery raises ``SoftTimeLimitExceeded`` wherever the process is when the signal arrives. The signal
may arrive late. Then the exception would hit the settling of this attempt, an attempt at another
operation, or a child process that waits for work.

A process with one attempt calls :func:`expire` from a signal's handler. One with many calls
:meth:`Timer.interrupt` from another thread. The functions here concern the calling thread.
"""

import ctypes
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import FrameType
from typing import Any, NoReturn

from billiard.exceptions import SoftTimeLimitExceeded

from operations.observability import logs

log = logs.get_logger(__name__)

#: An exception at the wrong line of these would leave a lock taken that other threads need.
_NEVER_IN = frozenset({"logging", "importlib", "_frozen_importlib"})
#: These share state between threads too, but a handler may also wait in them.
_RATHER_NOT_IN = frozenset({"operations", "locks", "sekali", "redis", "contextlib"})


class Timer:
    """The clock of one attempt, and whether its thread may be interrupted now."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()
        #: When the clock started, and since when it stands still.
        self._clock: tuple[float, float | None] = time.monotonic(), None
        #: While another thread holds it, the attempt cannot leave its handler.
        self.lock = threading.Lock()
        self.handler_is_running = False
        #: The limit has expired, and the handler has not been told.
        self.is_pending = False
        self.has_fired = False
        self.cancel: Callable[[], object] | None = None
        #: The details of the attempt, and its limit in seconds.
        self.recording: tuple[dict[str, Any], float] | None = None

    @property
    def elapsed(self) -> float:
        started, stopped = self._clock
        return (stopped or time.monotonic()) - started

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """This block does not count against the time limits."""
        started, stopped = self._clock = self._clock[0], time.monotonic()
        try:
            yield
        finally:
            self._clock = started + time.monotonic() - stopped, None

    def interrupt(self, cancel_query: Callable[[], None], *, insist: bool) -> None:
        """From another thread: tell the handler. Call it again until ``has_fired`` is set.

        Python raises the exception when the thread next runs Python code, so not during a sleep.

        :param insist: do not wait any longer for the handler to return from a call to Sekali
        """
        with self.lock:
            if self.has_fired:
                return
            self.is_pending = True
            if not self.handler_is_running:
                return
            if self.cancel is not None:
                self.fire()
                self.cancel()
            elif _may_raise_in(sys._current_frames().get(self._thread), insist=insist):
                ctypes.pythonapi.PyThreadState_SetAsyncExc(
                    ctypes.c_ulong(self._thread), ctypes.py_object(SoftTimeLimitExceeded)
                )
                self.fire()
            else:
                return
            cancel_query()

    def fire(self) -> None:
        self.is_pending, self.has_fired = False, True
        if self.recording is not None:
            details, seconds = self.recording
            details["soft_time_limit"] = seconds

    def allow(self, handler_is_running: bool) -> bool:
        """Set ``handler_is_running``, and return what it was."""
        with self.lock:
            previous, self.handler_is_running = self.handler_is_running, handler_is_running
        return previous


def _may_raise_in(frame: FrameType | None, *, insist: bool) -> bool:
    packages = []
    while frame is not None:
        packages.append(str(frame.f_globals.get("__name__")).partition(".")[0])
        frame = frame.f_back
    return _NEVER_IN.isdisjoint(packages) and (insist or _RATHER_NOT_IN.isdisjoint(packages[:1]))


class _Current(threading.local):
    def __init__(self) -> None:
        self.timer = Timer()


_current = _Current()


def timer() -> Timer:
    return _current.timer


def reset() -> None:
    """A new attempt starts: forget a signal that was meant for an earlier one."""
    _current.timer = Timer()


@contextmanager
def recorded(details: dict[str, Any], seconds: float) -> Iterator[None]:
    """Note an interruption in the attempt's details and in the log: the handler may swallow it."""
    own = timer()
    previous, own.recording = own.recording, (details, seconds)
    try:
        yield
    finally:
        own.recording = previous
        if "soft_time_limit" in details:  # not before: logging is not safe in a signal's handler
            log.warning("soft_time_limit_exceeded", extra={"seconds": seconds})


def _interrupt() -> NoReturn:
    timer().fire()
    raise SoftTimeLimitExceeded


@contextmanager
def enforced() -> Iterator[None]:
    """The soft time limit applies inside this block.

    :raises SoftTimeLimitExceeded: the limit expires in the block, or expired before it
    """
    own = timer()
    if own.is_pending:
        _interrupt()
    was_running = own.allow(True)
    try:
        yield
    finally:
        own.allow(was_running)


@contextmanager
def postponed() -> Iterator[Callable[[], AbstractContextManager[None]]]:
    """The limit does not interrupt this block, except where it uses what is yielded.

    An interruption while a transaction begins or ends leaves the connection in a state that Django
    does not know, and a COMMIT whose answer nobody reads. Call :func:`raise_if_expired` afterwards.
    """
    own = timer()
    was_running = own.allow(False)
    try:
        yield enforced if was_running else nullcontext
    finally:
        own.allow(was_running)


@contextmanager
def cancelling(cancel: Callable[[], object]) -> Iterator[None]:
    """The thread waits for work elsewhere, which :meth:`Timer.interrupt` stops with ``cancel``.

    :raises SoftTimeLimitExceeded: it did so, and the block ended with an error
    """
    own, was_cancelled = timer(), False

    def note_and_cancel() -> None:
        nonlocal was_cancelled
        was_cancelled = True
        cancel()

    previous, own.cancel = own.cancel, note_and_cancel
    try:
        yield
    except BaseException as error:
        if was_cancelled and not isinstance(error, SoftTimeLimitExceeded):
            raise SoftTimeLimitExceeded from error
        raise
    finally:
        with own.lock:
            own.cancel = previous


def raise_if_expired() -> None:
    """
    :raises SoftTimeLimitExceeded: a handler is running, and its limit expired while postponed
    """
    own = timer()
    if own.handler_is_running and own.is_pending:
        _interrupt()


def expire() -> None:
    """The soft time limit has expired. The signal's handler calls this.

    :raises SoftTimeLimitExceeded: a handler is running
    """
    if timer().handler_is_running:
        _interrupt()
    timer().is_pending = True
