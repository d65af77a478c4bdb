"""Enforces the time limits of attempts on threads, which Celery's thread pool ignores.

A thread cannot be killed. At the hard limit the watchdog *gives up* the attempt: it ends the
attempt in the database, and closes the thread's connection. Then the process asks to *retire*: to
take no more work, and exit after its other attempts.

The watchdog's own thread only reads clocks. Acting on a limit may mean waiting for the database, or
for a lock that the handler holds, so each expired limit gets a thread of its own.
"""

import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import psutil

from operations.attempts import Claim, soft_time_limit
from operations.errors import ClaimLost
from operations.observability import logs
from operations.worker import prefork
from operations.worker.child_watch import ExitReason, recover_claims
from operations.worker.threads import programs
from operations.worker.threads.channel import Channel, News
from operations.worker.threads.pooled_session import PooledSession
from sekali.conf import conf

log = logs.get_logger(__name__)

#: ``TICK`` is the seconds between two checks of the limits. ``HURRIED_TICK`` is the seconds between
#: two tries to catch a handler at a point where it can be interrupted.
TICK, HURRIED_TICK = 0.1, 0.005
#: For this many seconds after the soft limit, the watchdog tries at the pace of ``HURRIED_TICK``.
HURRY = 2.0
#: A thread that has not moved this many seconds after the soft limit is taken to wait for a
#: subprocess, so its subprocesses are killed.
BLOCKED = 0.25


@dataclass(eq=False)
class _Watched:
    claim: Claim
    session: PooledSession
    timer: soft_time_limit.Timer
    thread: int
    programs: programs.Programs
    #: The attempt's subprocesses at the time when the soft limit expired, with their descendants.
    overdue: list[psutil.Process] = field(default_factory=list)
    #: Whether the watchdog has given the attempt up, and has finished trying to store that outcome.
    is_ended: bool = False
    #: Whether a helper thread is already acting on the attempt's soft limit, and on its hard limit.
    is_past_soft_limit: bool = False
    is_past_limit: bool = False
    #: Held while the attempt is given up. It keeps the thread from starting its next attempt, which
    #: would be cut off instead.
    lock: threading.Lock = field(default_factory=threading.Lock)


class Watchdog:
    """Watches the time limits and the memory of one process, and tells the supervisor it is alive.

    :param stop: makes the worker take no more messages
    """

    def __init__(self, channel: Channel, stop: Callable[[], None], threads: int) -> None:
        self._channel, self._stop, self._threads = channel, stop, threads
        self._watched: set[_Watched] = set()
        self._has_worked = self._is_worn = False
        #: The attempts that were given up, and whose threads have not returned.
        self._stuck: set[_Watched] = set()
        threading.Thread(target=self._run, name="watchdog", daemon=True).start()  # noqa: TID251

    @property
    def given_up(self) -> set[int]:
        """The ids of the stuck threads whose attempts are ended.

        A shutdown doesn't wait for them.
        """
        return {watched.thread for watched in self._stuck.copy() if watched.is_ended}

    @contextmanager
    def watching(self, claim: Claim, session: PooledSession) -> Iterator[None]:
        with programs.collecting() as started:
            timer = soft_time_limit.timer()
            watched = _Watched(claim, session, timer, threading.get_ident(), started)
            self._watched.add(watched)
            try:
                yield
            finally:
                self._has_worked = True
                with watched.lock:
                    self._watched.discard(watched)
                    self._stuck.discard(watched)
                prefork.kill(watched.overdue)

    def terminate(self, id: str) -> None:
        """Give up the running attempt at the call with this id, as remote control asks."""
        for watched in self._watched.copy():
            if str(watched.claim.id) == id:
                self._give_up(watched, ExitReason.REVOKED)

    def _run(self) -> None:
        process, reported = psutil.Process(), 0.0
        while True:
            time.sleep(TICK)
            for watched in self._watched.copy():
                self._check(watched)
            if time.monotonic() - reported >= 1:
                reported = time.monotonic()
                self._channel.tell(News.ALIVE)
                # Apply the memory limit only after a first attempt. Otherwise a process that is too
                # large from its start would never do any work.
                may_retire = self._has_worked and not self._is_worn
                if may_retire and process.memory_info().rss > conf.SEKALI_CHILD_MEMORY << 20:
                    _aside(self._retire, "It uses more than SEKALI_CHILD_MEMORY.")

    def _check(self, watched: _Watched) -> None:
        kind, elapsed = watched.claim.kind, watched.timer.elapsed
        if elapsed >= kind.time_limit:
            if not watched.is_past_limit:
                watched.is_past_limit = _aside(self._give_up, watched, ExitReason.TIMED_OUT)
        elif elapsed >= kind.soft_time_limit and not watched.is_past_soft_limit:
            watched.is_past_soft_limit = _aside(self._keep_interrupting, watched)

    def _keep_interrupting(self, watched: _Watched) -> None:
        try:
            while watched in self._watched:
                time.sleep(self._interrupt(watched))
        finally:
            watched.is_past_soft_limit = False  # after an error, another thread takes over

    def _interrupt(self, watched: _Watched) -> float:
        """Try to interrupt a handler at its soft limit. Return the seconds until the next try."""
        timer = watched.timer
        overdue = timer.elapsed - watched.claim.kind.soft_time_limit
        if not timer.has_fired:
            if not timer.is_pending:
                # List the subprocesses first, because the exception may end a shell and orphan its
                # children.
                watched.overdue = watched.programs.running()
            timer.interrupt()
            return HURRIED_TICK if overdue < HURRY else TICK
        # The thread gets the exception only when its blocking call returns, so kill the
        # subprocesses that it may be waiting for.
        if overdue > BLOCKED and timer.is_blocked:
            running = watched.programs.running()
            if timer.is_blocked:  # check again, or the processes might be the next attempt's
                prefork.kill([*watched.overdue, *running])
        return TICK

    def _give_up(self, watched: _Watched, reason: ExitReason) -> None:
        claim = watched.claim
        with watched.lock:
            if watched not in self._watched:
                return
            self._watched.remove(watched)
            self._stuck.add(watched)
            watched.overdue += watched.programs.running()
            claim.lost.set()
            watched.session.cut_off(partial(ClaimLost, claim.id))
        frame = watched.timer.frame()
        place = [f"{each.filename}:{each.lineno}" for each in traceback.extract_stack(frame, 6)]
        fields = {
            "operation_id": str(claim.id),
            "kind": claim.kind.name,
            "attempt": claim.attempt,
            "reason": "time_limit" if reason is ExitReason.TIMED_OUT else "remote control",
            "stack": " > ".join(place) if frame else "",
        }
        prefork.kill(watched.overdue)
        log.error("thread_given_up", extra=fields)
        self._retire("One of its threads is stuck.")
        # Half of the threads are stuck, so retire now instead of waiting until the supervisor
        # allows it.
        if len(self._stuck) * 2 >= self._threads:
            self._stop()
            self._channel.tell(News.RETIRING)
        # Store the outcome on another thread, because remote control must not wait for the
        # database.
        _aside(self._end_attempt, watched, reason)

    def _end_attempt(self, watched: _Watched, reason: ExitReason) -> None:
        """Store the outcome of an attempt that was given up, trying for ``SEKALI_CLAIM_TTL``.

        If that fails, the attempt counts as lost once its claim has expired.
        """
        name, until = watched.claim.row.claimed_by, time.monotonic() + conf.SEKALI_CLAIM_TTL
        try:
            while not recover_claims(name, reason) and time.monotonic() < until:
                time.sleep(1)
        finally:
            watched.is_ended = True

    def _retire(self, why: str) -> None:
        if not self._is_worn:
            self._is_worn = True
            log.warning("process_retiring", extra={"reason": why})
            self._channel.tell(News.WORN)


def _aside(function: Callable[..., None], *args: object) -> bool:
    """Call the function in a new thread. Return False if no thread can be started now."""
    try:
        threading.Thread(target=function, args=args, name="time-limit", daemon=True).start()  # noqa: TID251
    except RuntimeError:
        return False
    return True
