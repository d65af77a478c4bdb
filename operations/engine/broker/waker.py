"""Sends wake-ups for due calls of operations that no worker is about to take.

A wake-up is a message that makes a worker look for work in the table. Callers send
wake-ups for what they enqueue, and workers wake each other. That leaves three cases to the
dispatcher: calls that became due later, such as retries, calls that a limit or a dependency has
held back, and calls whose wake-up was lost.
"""

import math
import random
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from datetime import datetime

from operations.calling.broker import lost_messages
from operations.definitions import Kind, registry
from operations.engine.broker import wake_ups
from operations.engine.store.first_due import Due, Fronts, last_starts
from operations.observability.crashpoints import crash_point
from operations.running.dispatch import helper_threads
from operations.running.dispatch.dependency_pacing import DependencyPacing
from operations.running.dispatch.helper_threads import OWN_BROKER, with_progress
from operations.store.claiming import batches, next_up, rate_turns, rates
from operations.store.claiming.rates import SHORTEST_PAUSE
from operations.store.controls import kind_controls
from operations.store.database import Row
from operations.store.waiting import outbox
from operations.store.waiting.messages import Envelope
lazy from operations.engine.broker.interface import Broker


@dataclass
class _Backlog:
    """What this dispatcher has seen of one operation's due calls. Floats are monotonic times."""

    front: tuple[int, str, int]
    #: When the backlog was first seen, or the last known attempt began, by the database's clock.
    started_at: datetime
    #: When workers last took a call, or when the rate limit will next let them.
    moved_at: float = field(default_factory=time.monotonic)
    #: When the dispatcher last sent a message to wake a worker, if it did so after ``moved_at``.
    #: The message may count as lost after ``delay`` seconds.
    sent_at: float = -math.inf
    delay: float = 0
    #: When a limit or a dependency last held the operation back, by the database's clock.
    held_at: datetime | None = None


@dataclass
class _Round:
    """What one round has read about the operations with due calls, by their names."""

    due: dict[str, Due]
    #: The seconds for which a pause or a limit holds an operation back.
    held: dict[str, float]
    #: The operations that have a rate or another limit.
    limited: set[str]
    #: The operations of which workers have taken a call since the last round.
    moving: set[str]


class Waker:
    """Sends the dispatcher's wake-ups, and tracks each operation's backlog over time.

    :param guard: surrounds the work for one operation, so that a failure does not stop the others
    """

    def __init__(self, broker: Broker, guard: Callable[[], AbstractContextManager[None]]) -> None:
        self._broker, self._guard = broker, guard
        self._pacing = DependencyPacing(self._send_trial)
        self._fronts = Fronts()
        self._backlogs: dict[str, _Backlog] = {}
        self._moved_at: dict[str, float] = {}
        #: When a limit may next allow a waiting call, on the monotonic clock.
        self.again_at = math.inf

    def expect(self, operations: Iterable[Row]) -> None:
        """Make the next search find these calls, however long ago their ``due_at`` is."""
        for row in operations:
            self._fronts.cutoffs[row["kind"]].include(row["due_at"])

    def wake(self, *, only_limited: bool = False) -> int:
        """Send the wake-ups that are missing. Returns how many."""
        pulled = registry.pulled_kinds()
        self.again_at, due = math.inf, self._fronts.due(kind.name for kind in pulled)
        self._backlogs = {name: each for name, each in self._backlogs.items() if name in due}
        kinds = [kind for kind in pulled if kind.name in due]
        if not kinds:
            return 0
        starts = _starts_in_shared_queues(kinds)
        held, controls = rates.held(kinds), kind_controls.held_kinds()
        limited = {kind.name for kind in kinds if kind.rate or kind.name in controls}
        kinds = [kind for kind in kinds if kind.name in limited or not only_limited]
        moving = {k.name for k in kinds if self._has_moved(k, due[k.name], starts.get(k.name))}
        _wait_for_turns(kinds, held)
        seen = _Round(due, held, limited, moving)
        allowances = self._pacing.allowances(kinds)
        return sum(self._wake_together(names, allowed, seen) for names, allowed in allowances)

    def _wake_together(self, names: list[str], allowed: int | None, seen: _Round) -> int:
        """Send wake-ups for operations that share a dependency's allowance. Returns how many."""
        left = most = outbox.BATCH if allowed is None else allowed
        # Shuffle the operations for fairness, since the wake-ups that may be sent now may not
        # suffice for all of them.
        for name in with_progress(random.sample(names, len(names))):
            self._note_limits(name, seen, is_paced=allowed is not None)
            if name in seen.held or left <= 0:
                continue
            # Send only a few wake-ups, since a woken worker wakes further workers. Workers don't
            # do that while a dependency recovers, so then send as many as the dependency allows.
            count = left if allowed is not None else 1 if name in seen.limited else wake_ups.most()
            with self._guard():
                left -= self._wake(registry.get(name), min(count, left), name in seen.moving)
        return most - left

    def _note_limits(self, name: str, seen: _Round, *, is_paced: bool) -> None:
        """Record what holds an operation back, and plan the next check of its limit."""
        backlog = self._backlogs[name]
        if name in seen.held or is_paced:
            backlog.held_at = seen.due[name].seen_at
        # Forget the last wake-up, since workers drop wake-ups while a limit holds the operation
        # back.
        if name in seen.held:
            backlog.sent_at, backlog.delay = -math.inf, 0
        if name in seen.limited:
            self._plan(backlog, seen.held.get(name))

    def _send_trial(self, kind: Kind, newest_first: bool) -> bool | None:
        def send() -> bool:
            marked = outbox.enqueue_trial(kind.name, newest_first)
            return bool(marked) and self._broker.try_publish_all(marked)

        return helper_threads.run(OWN_BROKER, send)

    def _has_moved(self, kind: Kind, due: Due, started_at: datetime | None) -> bool:
        """Return whether workers have taken a call of this operation since the last check.

        That shows as a new first due call, or as a newer attempt. The first due call alone is not
        enough, because workers alternate between tenants.
        """
        backlog = self._backlogs.setdefault(kind.name, _Backlog(due.front, due.seen_at))
        has_moved, backlog.front = due.front > backlog.front, due.front
        if started_at and started_at > backlog.started_at:
            has_moved, backlog.started_at = True, started_at
        if has_moved:
            backlog.moved_at = self._moved_at[kind.queue] = time.monotonic()
            backlog.sent_at, backlog.delay = -math.inf, 0
        return has_moved

    def _plan(self, backlog: _Backlog, wait: float | None) -> None:
        """Schedule the next check in ``wait`` seconds, when the rate limit allows another call.

        If ``wait`` is None or infinite, use half the time since workers last took a call.
        """
        now = time.monotonic()
        if wait is None or wait == math.inf:
            wait = (now - backlog.moved_at) / 2
        else:
            backlog.moved_at = now + wait  # assume that workers take a call as soon as they may
        self.again_at = min(self.again_at, now + max(SHORTEST_PAUSE, wait))

    def _wake(self, kind: Kind, count: int, is_moving: bool) -> int:
        backlog, now = self._backlogs[kind.name], time.monotonic()
        # Busy workers keep wake-ups in their queue, so an empty queue always needs new ones. A
        # queue with messages may hold only those of other operations. Send one wake-up there if the
        # backlog stands still, unless the last one may still be on its way.
        if self._broker.count_ready(kind.queue):
            is_lost = lost_messages.is_lost(
                is_overdue=now >= backlog.sent_at + backlog.delay,
                queue_is_empty=False,
                is_overtaken=self._moved_at.get(kind.queue, -math.inf) > backlog.sent_at,
            )
            if is_moving or (backlog.delay and not is_lost):
                return 0
            count = 1
        if kind.batch:
            rows = batches.ready(kind, count).search.rows[:count]
        else:
            rows = next_up.choose(kind, count, cutoff=self._fronts.cutoffs[kind.name]).rows
        if envelopes := [Envelope(row["id"], kind.name, backlog.held_at) for row in rows]:
            self._pacing.record_sent(envelopes)
            crash_point("dispatch.taken")
            self._broker.publish(envelopes)
            crash_point("dispatch.published")
            last = backlog.delay if now >= backlog.sent_at + backlog.delay else 0
            backlog.sent_at, backlog.delay = now, lost_messages.next_delay(last)
        return len(envelopes)


def _starts_in_shared_queues(kinds: list[Kind]) -> dict[str, datetime]:
    """Return when attempts last started, but only if operations share a queue.

    Only then can the wake-ups of one operation be crowded out while it has due calls.
    """
    return last_starts() if len({kind.queue for kind in kinds}) < len(kinds) else {}


def _wait_for_turns(kinds: list[Kind], held: dict[str, float]) -> None:
    """Put the operations in line that only the rate of their dependency holds back."""
    for kind in kinds:
        if held.get(kind.name, math.inf) < math.inf and not kind.rate_key:
            rate_turns.join(rates.rate_parameters(kind), [""])
