"""Enforces the time limits of attempts on threads, which Celery's thread pool ignores.

A thread cannot be killed. At the hard limit its attempt is ended in the database, and its session
is closed. Then the process *retires*: it takes no more work, and ends after its other attempts.
"""

import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import psutil

from operations.attempts import Claim, soft_time_limit
from operations.attempts.pooled_session import PooledSession
from operations.errors import ClaimLost
from operations.observability import logs
from operations.worker.child_watch import ExitReason, take_back
from operations.worker.threads.channel import Channel, News
from sekali.conf import conf

log = logs.get_logger(__name__)

#: Seconds between two rounds; and between two tries to find a handler where it can be interrupted.
TICK, HURRIED_TICK = 0.1, 0.005
#: Seconds after the soft limit for which a handler may stay in a call to Sekali.
PATIENCE = 1.0


@dataclass(eq=False)
class _Watched:
    claim: Claim
    session: PooledSession
    timer: soft_time_limit.Timer
    thread: int


class Watchdog:
    """
    :param stop: makes the worker take no more messages
    """

    def __init__(self, channel: Channel, stop: Callable[[], None]) -> None:
        self._channel, self._stop = channel, stop
        self._watched: set[_Watched] = set()
        self._lock = threading.Lock()
        self._has_worked = self._is_retiring = False
        #: The threads that nobody waits for any more.
        self.given_up: set[int] = set()
        threading.Thread(target=self._run, name="watchdog", daemon=True).start()

    @contextmanager
    def watching(self, claim: Claim, session: PooledSession) -> Iterator[None]:
        watched = _Watched(claim, session, soft_time_limit.timer(), threading.get_ident())
        self._watched.add(watched)
        try:
            yield
        finally:
            self._has_worked = True
            with self._lock:  # so that the thread's next attempt is not cut off instead
                self._watched.discard(watched)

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
            timer.interrupt(watched.session.cancel_query, insist=overdue > PATIENCE)
            return HURRIED_TICK if overdue < 2 * PATIENCE else TICK
        return TICK

    def _give_up(self, watched: _Watched, reason: ExitReason) -> None:
        claim = watched.claim
        with self._lock:
            if watched not in self._watched:
                return
            self._watched.remove(watched)
            claim.lost.set()
            watched.session.cut_off(partial(ClaimLost, claim.id))
        frame = sys._current_frames().get(watched.thread)
        place = [f"{each.filename}:{each.lineno}" for each in traceback.extract_stack(frame, 6)]
        fields = {
            "operation_id": str(claim.id),
            "kind": claim.kind.name,
            "attempt": claim.attempt,
            "reason": "time_limit" if reason is ExitReason.TIMED_OUT else "remote control",
            "stack": " > ".join(place) if frame else "",
        }
        log.error("thread_given_up", extra=fields)
        self._retire("One of its threads is stuck.")
        # The database may be slow, and other attempts have their limits.
        threading.Thread(target=self._end_attempt, args=(watched, reason), daemon=True).start()

    def _end_attempt(self, watched: _Watched, reason: ExitReason) -> None:
        try:
            take_back(watched.claim.row.claimed_by, reason)
        finally:
            self.given_up.add(watched.thread)

    def _retire(self, why: str) -> None:
        if not self._is_retiring:
            self._is_retiring = True
            log.warning("process_retiring", extra={"reason": why})
            self._stop()
            self._channel.tell(News.RETIRING)
