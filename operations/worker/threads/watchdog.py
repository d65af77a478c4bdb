"""Enforces the time limits of attempts on threads, which Celery's thread pool ignores.

A thread cannot be killed. At the hard limit its attempt is ended in the database, and its session
is closed. Then the process asks to *retire*: to take no more work, and end after its other
attempts.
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


class Watchdog:
    """
    :param stop: makes the worker take no more messages
    """

    def __init__(self, channel: Channel, stop: Callable[[], None], threads: int) -> None:
        self._channel, self._stop, self._threads = channel, stop, threads
        self._watched: set[_Watched] = set()
        self._lock = threading.Lock()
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
                with self._lock:  # so that the thread's next attempt is not cut off instead
                    self._watched.discard(watched)
                    self._stuck.discard(watched)
                prefork.kill(watched.overdue)

    def terminate(self, id: str) -> None:
        """End the attempt at this operation, as remote control asks."""
        for watched in self._watched.copy():
            if str(watched.claim.id) == id:
                self._give_up(watched, ExitReason.REVOKED)

    def _run(self) -> None:
        process, reported, pause = psutil.Process(), 0.0, TICK
        while True:
            time.sleep(pause)
            pause = min(map(self._check, self._watched.copy()), default=TICK)
            if time.monotonic() - reported >= 1:
                reported = time.monotonic()
                self._channel.tell(News.ALIVE)
                # A process that is too large from its start would otherwise never work.
                if self._has_worked and process.memory_info().rss > conf.SEKALI_CHILD_MEMORY << 20:
                    self._retire("It uses more than SEKALI_CHILD_MEMORY.")

    def _check(self, watched: _Watched) -> float:
        """Return when to look again."""
        kind, timer = watched.claim.kind, watched.timer
        elapsed = timer.elapsed
        if elapsed >= kind.time_limit:
            self._give_up(watched, ExitReason.TIMED_OUT)
        elif (overdue := elapsed - kind.soft_time_limit) >= 0 and not timer.has_fired:
            if not timer.is_pending:
                # Listed now, because the exception may end a shell and orphan its children.
                watched.overdue = watched.programs.running()
            timer.interrupt()
            return HURRIED_TICK if overdue < HURRY else TICK
        elif overdue > BLOCKED and timer.is_blocked:  # the exception arrives when its call ends
            running = watched.programs.running()
            if timer.is_blocked:  # so they are not the next attempt's
                prefork.kill([*watched.overdue, *running])
        return TICK

    def _give_up(self, watched: _Watched, reason: ExitReason) -> None:
        claim = watched.claim
        with self._lock:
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
        # The database may be slow, and other attempts have their limits.
        threading.Thread(target=self._end_attempt, args=(watched, reason), daemon=True).start()

    def _end_attempt(self, watched: _Watched, reason: ExitReason) -> None:
        try:
            recover_claims(watched.claim.row.claimed_by, reason)
        finally:
            watched.is_ended = True

    def _retire(self, why: str) -> None:
        if not self._is_worn:
            self._is_worn = True
            log.warning("process_retiring", extra={"reason": why})
            self._channel.tell(News.WORN)
