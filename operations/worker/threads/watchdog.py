"""Enforces the time limits of attempts on threads, which Celery's thread pool ignores.

A thread cannot be killed. At the hard limit its attempt is ended in the database, and its session
is closed. Then the process asks to *retire*: to take no more work, and end after its other
attempts.

The watchdog's own thread only reads clocks. Acting on a limit may mean waiting for the database,
or for a lock that the handler holds, so each expired limit gets a thread of its own.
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

#: Seconds between two rounds; and between two tries to find a handler where it can be interrupted.
TICK, HURRIED_TICK = 0.1, 0.005
#: Seconds after the soft limit for which the watchdog hurries.
HURRY = 2.0
#: Seconds after the soft limit at which a thread that has not moved is taken to wait for a program.
BLOCKED = 0.25


@dataclass(eq=False)
class _Watched:
    claim: Claim
    session: PooledSession
    timer: soft_time_limit.Timer
    thread: int
    programs: programs.Programs
    #: The programs that ran when the soft limit expired, with their descendants.
    overdue: list[psutil.Process] = field(default_factory=list)
    #: The watchdog has given it up, and has stored its ending.
    is_ended: bool = False
    #: A thread is acting on its soft limit, or on its hard one.
    is_past_soft_limit: bool = False
    is_past_limit: bool = False
    #: Keeps its thread from going on to the next attempt, which would be cut off instead.
    lock: threading.Lock = field(default_factory=threading.Lock)


class Watchdog:
    """
    :param stop: makes the worker take no more messages
    """

    def __init__(self, channel: Channel, stop: Callable[[], None], threads: int) -> None:
        self._channel, self._stop, self._threads = channel, stop, threads
        self._watched: set[_Watched] = set()
        self._has_worked = self._is_worn = False
        #: The attempts that were given up, and whose threads have not returned.
        self._stuck: set[_Watched] = set()
        threading.Thread(target=self._run, name="watchdog", daemon=True).start()

    @property
    def given_up(self) -> set[int]:
        """The threads that nobody waits for any more."""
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
        """End the attempt at this operation, as remote control asks."""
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
                # A process that is too large from its start would otherwise never work.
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
        """Return when to look again."""
        timer = watched.timer
        overdue = timer.elapsed - watched.claim.kind.soft_time_limit
        if not timer.has_fired:
            if not timer.is_pending:
                # Listed now, because the exception may end a shell and orphan its children.
                watched.overdue = watched.programs.running()
            timer.interrupt()
            return HURRIED_TICK if overdue < HURRY else TICK
        if overdue > BLOCKED and timer.is_blocked:  # the exception arrives when its call ends
            running = watched.programs.running()
            if timer.is_blocked:  # so they are not the next attempt's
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
        if len(self._stuck) * 2 >= self._threads:  # too few are left to wait for its turn
            self._stop()
            self._channel.tell(News.RETIRING)
        _aside(self._end_attempt, watched, reason)  # remote control must not wait for the database

    def _end_attempt(self, watched: _Watched, reason: ExitReason) -> None:
        """If this gives up, the attempt counts as lost once its claim has expired."""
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
    """Call it in a new thread. Return False if the process cannot have one now."""
    try:
        threading.Thread(target=function, args=args, name="time-limit", daemon=True).start()
    except RuntimeError:
        return False
    return True
