"""Makes the soft time limit interrupt a handler, and no other code of the worker.

Celery raises ``SoftTimeLimitExceeded`` wherever the process is when the signal arrives. A late
signal would hit the code that stores this attempt's outcome, an attempt at another call, or a child
process that waits for work.

A process that runs one attempt at a time calls :func:`expire` from a signal handler. A threaded
process calls :meth:`Timer.interrupt` from another thread. The module's functions concern the
calling thread.

Neither way raises in the middle of a query, which would leave the connection unusable. The query is
cancelled instead, and the exception replaces the query's error, or the next query. An ORM write
gets a moment to finish, so that the handler's transaction stays usable.
"""

import _thread
import ctypes
import math
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache, partial, wraps
from types import FrameType
from typing import Any, NoReturn

import psycopg
from billiard.exceptions import SoftTimeLimitExceeded
from billiard.pool import SIG_SOFT_TIMEOUT
from django.db import InternalError
from django.db.transaction import TransactionManagementError
from psycopg.pq import TransactionStatus

from operations.engine.attempts import safe_points
from operations.observability import logs
from operations.store.database.prepared import was_cancelled

log = logs.get_logger(__name__)

#: Seconds after the limit for which a query may go on, since cancelling it aborts its transaction.
QUERY_GRACE = 0.25
#: Seconds after the limit for which the interruption waits while the handler is inside Sekali's
#: code (``PATIENCE``) or inside psycopg (``DATABASE_PATIENCE``).
PATIENCE, DATABASE_PATIENCE = 1.0, 5.0
#: If the soft time limit passes during an ORM write, such as ``save()``, that write gets this many
#: seconds to finish. An exception inside the write would break the handler's transaction.
WRITE_PATIENCE = 1.0


#: Where a thread is: a frame and its instruction. The frame itself is kept, because the next call
#: of the same function may reuse its id.
_Place = tuple[FrameType | None, int]


class Timer:
    """Tracks how long one attempt has run, and whether its thread may be interrupted now."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()
        self.began = time.monotonic()
        #: When the clock started, and when it was paused, or None while it runs.
        self._clock: tuple[float, float | None] = self.began, None
        #: While another thread holds this lock, the attempt cannot leave its handler. The lock is
        #: reentrant, because a finalizer may make a query at any moment, and so take it again.
        self.lock = threading.RLock()
        #: Keeps alive the frames that the lock's holder has inspected; see :meth:`_holding`.
        self._seen: list[FrameType | None] = []
        self.handler_is_running = False
        #: True while the limit has expired, but the exception has not been raised in the handler.
        self.is_pending = False
        self.has_fired = self.is_signalled = self.repeats_signal = False
        self._expired_at, self._cancelled_at = math.inf, -math.inf
        #: Where the handler's code was when another thread injected ``SoftTimeLimitExceeded``.
        self._injected_at: _Place | None = None
        self.cancel: Callable[[], object] | None = None
        #: The connection on which the attempt's thread is waiting for a query, if any.
        self.query: psycopg.Connection[Any] | None = None
        #: The attempt's details, in which :meth:`fire` notes an interruption, and the limit in
        #: seconds.
        self.recording: tuple[dict[str, Any], float] | None = None

    @property
    def elapsed(self) -> float:
        started, stopped = self._clock
        return (stopped or time.monotonic()) - started

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Pause the clock, so that the block does not count against the time limits."""
        started, stopped = self._clock = self._clock[0], time.monotonic()
        try:
            yield
        finally:
            self._clock = started + time.monotonic() - stopped, None

    @property
    def overdue(self) -> float:
        """Seconds since the limit has expired."""
        return time.monotonic() - self._expired_at

    @property
    def is_blocked(self) -> bool:
        """Whether the handler's thread hasn't moved since ``SoftTimeLimitExceeded`` was injected.

        The thread is then blocked, as in ``time.sleep()``, and has not received the exception yet.
        """
        return self._injected_at == _place(self.frame())

    def note_expiry(self) -> None:
        if not self.is_pending:
            self._expired_at, self.is_pending = time.monotonic(), True

    def interrupt(self) -> None:
        """Try to raise ``SoftTimeLimitExceeded`` in the handler, from another thread.

        The moment may be unsafe, so call this again until ``has_fired`` is set. Python raises the
        exception when the handler's thread next runs Python code, and thus not during a sleep.
        """
        with self._holding():
            if self.has_fired:
                return
            self.note_expiry()
            if not self.handler_is_running:
                return
            frame = self._look()
            place = _place(frame)
            if self.cancel is not None and not safe_points.runs_awaited_function(frame):
                self.fire()
                self.cancel()
            elif (
                self.suits_the_database(frame)
                and safe_points.suits_other_threads(frame, insist=self.overdue > PATIENCE)
                # Make sure that the handler's thread has not moved on during these checks.
                and _place(self._look()) == place
            ):
                ctypes.pythonapi.PyThreadState_SetAsyncExc(
                    ctypes.c_ulong(self._thread), ctypes.py_object(SoftTimeLimitExceeded)
                )
                self._injected_at = place
                self.fire()
            else:
                self._cancel_query()

    def repeat_signal(self) -> None:
        """Start a thread that sends the signal again once the handler can be interrupted."""
        self.repeats_signal = True
        # Use ``_thread``, because ``threading`` takes locks that the interrupted code may hold.
        _thread.start_new_thread(self._keep_signalling, ())

    def _keep_signalling(self) -> None:
        while True:
            # Signal less often during a query. Each signal restarts psycopg's wait, which must end
            # for the signal to be handled.
            time.sleep(0.01 if self.query is None else QUERY_GRACE / 2)
            with self._holding():
                if not (self.is_pending and self.handler_is_running):
                    return
                if self.suits_the_database(self._look()):
                    signal.pthread_kill(self._thread, SIG_SOFT_TIMEOUT)
                else:
                    self._cancel_query()

    def fire_again(self) -> None:
        """Have the exception raised again, because Python has discarded it in a finalizer."""
        with self.lock:
            self.is_pending, self.has_fired, self._injected_at = True, False, None
        if self.is_signalled:
            self.repeat_signal()

    @contextmanager
    def _holding(self) -> Iterator[None]:
        """Hold the lock, and free no frame meanwhile.

        A frame may have the last reference to an ``iterator()``. Closing that needs the connection,
        which the attempt's thread may hold while it waits for this lock.
        """
        with self.lock:
            yield
        self._seen.clear()

    def _look(self) -> FrameType | None:
        self._seen.append(frame := self.frame())
        return frame

    def frame(self) -> FrameType | None:
        return sys._current_frames().get(self._thread)

    def suits_the_database(self, frame: FrameType | None) -> bool:
        insist = self.overdue > DATABASE_PATIENCE
        return safe_points.suits_the_database(frame, insist=insist) and not self.spared_write(frame)

    def spared_write(self, frame: FrameType | None) -> FrameType | None:
        return safe_points.orm_write(frame) if self.overdue < WRITE_PATIENCE else None

    def _cancel_query(self) -> None:
        """Cancel the handler's running query, once its grace period is over.

        The caller must hold the lock, so that the cancellation cannot hit a later query.
        """
        raw, frame = self.query, self._look()
        is_due = min(self.overdue, time.monotonic() - self._cancelled_at) > QUERY_GRACE
        is_spared = safe_points.manages_connection(frame) or self.spared_write(frame)
        if raw is not None and is_due and not is_spared:
            with suppress(psycopg.Error):
                raw.cancel_safe(timeout=1)
            self._cancelled_at = time.monotonic()

    def fire(self) -> None:
        self.is_pending, self.has_fired = False, True
        if self.recording is not None:
            details, seconds = self.recording
            # Store None if a signal has interrupted a task without a limit: JSON has no infinity.
            details["soft_time_limit"] = seconds if math.isfinite(seconds) else None

    def allow(self, handler_is_running: bool) -> bool:
        """Set whether the soft time limit may interrupt this thread, and return the old value."""
        with self.lock:
            previous, self.handler_is_running = self.handler_is_running, handler_is_running
            self._injected_at = None  # the exception has arrived, and the frame can be freed
        return previous


def _place(frame: FrameType | None) -> _Place:
    return frame, frame.f_lasti if frame else -1


class _Current(threading.local):
    def __init__(self) -> None:
        self.timer = Timer()


_current = _Current()


def timer() -> Timer:
    return _current.timer


def reset() -> None:
    """Give this thread a new timer, so that a signal for an earlier attempt is forgotten."""
    _current.timer = Timer()


@contextmanager
def recorded(details: dict[str, Any], seconds: float) -> Iterator[None]:
    """Record in ``details`` and in the log if the soft time limit interrupts the block.

    The handler may swallow the exception, which would otherwise leave no trace.
    """
    own = timer()
    previous, own.recording = own.recording, (details, seconds)
    try:
        yield
    finally:
        own.recording = previous
        # Log only now, because logging is not safe in a signal handler.
        if "soft_time_limit" in details:
            log.warning("soft_time_limit_exceeded", extra={"seconds": details["soft_time_limit"]})


def _interrupt() -> NoReturn:
    timer().fire()
    raise SoftTimeLimitExceeded


@cache
def watch_queries() -> None:
    """Patch psycopg so that the limit can interrupt a query without breaking its connection."""
    wait = psycopg.Connection.wait

    @wraps(wait)
    def watched_wait(raw: psycopg.Connection[Any], *args: Any, **kwargs: Any) -> Any:
        own = _current.timer
        if own.is_pending:
            if write := own.spared_write(sys._getframe()):
                _interrupt_after(own, write)
            else:
                _interrupt_between_queries(own, raw)
        own.query = raw
        try:
            answers = wait(raw, *args, **kwargs)
            if own.is_pending and was_cancelled(answers):
                _interrupt_between_queries(own, raw)
            return answers
        except psycopg.errors.QueryCanceled:
            _interrupt_between_queries(own, raw)
            raise
        finally:
            own.query = None
            if own.is_pending:
                with own.lock:  # wait for another thread that may be cancelling this query
                    pass

    psycopg.Connection.wait = watched_wait  # type: ignore[method-assign,assignment]
    sys.unraisablehook = partial(_on_unraisable, sys.unraisablehook)


def _on_unraisable(report: Callable[[Any], object], unraisable: Any) -> None:
    """Retry an interruption that Python has discarded, and report any other unraisable error.

    Python discards an exception in a finalizer, such as that of an abandoned generator.
    """
    if unraisable.exc_type is SoftTimeLimitExceeded and timer().has_fired:
        timer().fire_again()
    else:
        report(unraisable)


def _interrupt_after(own: Timer, write: FrameType) -> None:
    """Raise ``SoftTimeLimitExceeded`` as soon as the ORM write in the frame ``write`` returns.

    In a loop of writes, another thread would hardly ever catch the handler between two writes.
    """

    def on_event(frame: FrameType, event: str, _: object) -> None:
        if frame is write and event == "return":
            sys.setprofile(None)
            with own.lock:
                raise_if_expired()

    if sys.getprofile() is None:
        sys.setprofile(on_event)


def _interrupt_between_queries(own: Timer, raw: psycopg.Connection[Any]) -> None:
    with own.lock:
        if (
            own.is_pending
            and own.handler_is_running
            and raw.pgconn.transaction_status != TransactionStatus.ACTIVE
            and not safe_points.manages_connection(sys._getframe())
        ):
            _interrupt()


@contextmanager
def blamed() -> Iterator[None]:
    """Turn an aborted transaction's error into ``SoftTimeLimitExceeded`` if the limit has fired.

    The interruption may have aborted the transaction. A handler that catches it then fails at its
    next query, with an error that hides the cause.
    """
    try:
        yield
    except (TransactionManagementError, InternalError) as error:
        is_aborted = isinstance(error.__cause__, psycopg.errors.InFailedSqlTransaction)
        if timer().has_fired and (is_aborted or isinstance(error, TransactionManagementError)):
            raise SoftTimeLimitExceeded from error
        raise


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
    """Keep the limit from interrupting the block. Call :func:`raise_if_expired` afterwards.

    An interruption while a transaction begins or ends leaves the connection in a state that Django
    does not know, or the response to a COMMIT unread.

    The yielded function returns a context that allows interruptions again, for a part of the block.
    """
    own = timer()
    was_running = own.allow(False)
    try:
        yield enforced if was_running else nullcontext
    finally:
        own.allow(was_running)


@contextmanager
def cancelling(cancel: Callable[[], object]) -> Iterator[None]:
    """Make :meth:`Timer.interrupt` call ``cancel`` in this block, instead of raising.

    This is for a thread that waits for work elsewhere, such as a coroutine on the event loop.

    :raises SoftTimeLimitExceeded: ``cancel`` was called, and the block ended with an error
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
    """Raise ``SoftTimeLimitExceeded`` if a running handler's limit expired while postponed."""
    own = timer()
    if own.handler_is_running and own.is_pending:
        _interrupt()


def expire() -> None:
    """Note that the soft time limit has expired. The signal handler calls this.

    :raises SoftTimeLimitExceeded: a handler is running, and can safely be interrupted now
    """
    own = timer()
    if own.has_fired and own.repeats_signal:
        return
    own.is_signalled = True
    own.note_expiry()
    if own.handler_is_running:
        if own.suits_the_database(sys._getframe()) and not safe_points.finalizes(sys._getframe()):
            _interrupt()
        if not own.repeats_signal:
            own.repeat_signal()
