"""Enforces the time limits of attempts on threads, which Celery's thread pool ignores.

A thread cannot be killed. At the hard limit the watchdog *gives up* the attempt: it ends the
attempt in the database, and closes the thread's connection. The thread is *stuck* until
its handler returns.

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
from django.db import Error

from operations.engine.attempts import soft_time_limit
from operations.engine.pulling import processes
from operations.engine.pulling.lost_claims import Ending, end_claims
from operations.engine.pulling.threads import programs
from operations.engine.pulling.threads.pooled_session import PooledSession
from operations.errors import ClaimLost
from operations.observability import logs, traces
from operations.running.attempts import Claim
from operations.store.database import deadline
from operations.store.database.dedicated import dedicated
from operations.store.ending import rescue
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

_TIMED_OUT = partial(rescue.rescue_claims_of, timed_out=True)


@dataclass(eq=False)
class _Watched:
    turn: str
    claim: Claim
    session: PooledSession
    timer: soft_time_limit.Timer
    programs: programs.Programs
    on_give_up: Callable[[], None]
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
    """Watches the time limits of one process's attempts.

    :param while_stuck: is called repeatedly with the number of stuck threads, and with whether the
        outcomes of their attempts are stored
    """

    def __init__(self, while_stuck: Callable[[int, bool], None]) -> None:
        self._while_stuck = while_stuck
        self._watched: set[_Watched] = set()
        #: The attempts that were given up, and whose threads have not returned.
        self._stuck: set[_Watched] = set()

    def start(self) -> None:
        threading.Thread(target=self._run, name="watchdog", daemon=True).start()  # noqa: TID251

    @contextmanager
    def watching(
        self, turn: str, claim: Claim, session: PooledSession, on_give_up: Callable[[], None]
    ) -> Iterator[None]:
        with programs.collecting(started := programs.Programs()):
            watched = _Watched(turn, claim, session, soft_time_limit.timer(), started, on_give_up)
            self._watched.add(watched)
            try:
                yield
            finally:
                with watched.lock:
                    self._watched.discard(watched)
                    self._stuck.discard(watched)
                processes.kill(watched.overdue)

    def give_up_turn(self, turn: str, ending: Ending, reason: str) -> None:
        for watched in self._watched.copy():
            if watched.turn == turn:
                _aside(self._give_up, watched, ending, reason)

    def _run(self) -> None:
        while True:
            time.sleep(TICK)
            for watched in self._watched.copy():
                self._check(watched)
            if stuck := self._stuck.copy():
                self._while_stuck(len(stuck), all(each.is_ended for each in stuck))

    def _check(self, watched: _Watched) -> None:
        kind, elapsed = watched.claim.kind, watched.timer.elapsed
        if elapsed >= kind.time_limit:
            if not watched.is_past_limit:
                watched.is_past_limit = _aside(self._give_up, watched, _TIMED_OUT, "time_limit")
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
                processes.kill([*watched.overdue, *running])
        return TICK

    def _give_up(self, watched: _Watched, ending: Ending, reason: str) -> None:
        claim = watched.claim
        with watched.lock:
            if watched not in self._watched:
                return
            self._watched.remove(watched)
            self._stuck.add(watched)
            watched.overdue += watched.programs.running()
            claim.lost.set()
            watched.session.cut_off(partial(ClaimLost, claim.id))
        watched.on_give_up()
        frame = watched.timer.frame()
        place = [f"{each.filename}:{each.lineno}" for each in traceback.extract_stack(frame, 6)]
        fields = {
            "operation_id": str(claim.id),
            "kind": claim.kind.name,
            "attempt": claim.attempt,
            "reason": reason,
            "stack": " > ".join(place) if frame else "",
        }
        processes.kill(watched.overdue)
        try:
            log.error("thread_given_up", extra=fields)
            _store(claim.row.claimed_by, ending)
        finally:
            watched.is_ended = True


def _store(claimed_by: str, ending: Ending) -> None:
    """Store the outcome of an attempt that was given up, trying for ``SEKALI_CLAIM_TTL``.

    If that fails, the attempt counts as lost once its claim has expired.
    """
    until = time.monotonic() + conf.SEKALI_CLAIM_TTL
    while time.monotonic() < until:
        try:
            with dedicated(), traces.unrecorded(), deadline.unless_busy():
                return end_claims(claimed_by, ending)
        except Error as error:
            log.warning("claims_not_rescued", extra={"child": claimed_by, "reason": str(error)})
            time.sleep(1)
    return None


def _aside(function: Callable[..., None], *args: object) -> bool:
    """Call the function in a new thread. Return False if no thread can be started now."""
    try:
        threading.Thread(target=function, args=args, name="time-limit", daemon=True).start()  # noqa: TID251
    except RuntimeError:
        return False
    return True
