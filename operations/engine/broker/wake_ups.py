"""Limits how many wake-ups a queue gets.

A *wake-up* is a message that names a call without reserving it. The worker that receives it pulls
whichever call of that operation is next. While wake-ups wait in a queue, no worker is idle, so more
of them would wake nobody. A queue therefore holds only a few, however long the backlog is. Those
may all be for one operation, so each further operation with due calls adds room for one more.
"""

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable

from django.db import Error

from operations.definitions import registry
from operations.engine.store.first_due import Fronts
from operations.store.waiting.messages import Envelope
from sekali.conf import conf

#: The least seconds between two wake-ups for one operation, while its queue is full.
SHARED_INTERVAL = 1.0


class WakeUps:
    """Decides which wake-ups one process may still send.

    :param count_ready: returns the length of a queue
    """

    def __init__(self, count_ready: Callable[[str], int]) -> None:
        self._count_ready = count_ready
        #: For each queue, how many more wake-ups may be sent before its length is read again.
        self._room = Counter[str]()
        self._sent_at: dict[str, float] = {}
        self._fronts = Fronts()

    def wanted(self, envelopes: Iterable[Envelope]) -> list[Envelope]:
        """Return the wake-ups for which their queues have room."""
        queues: dict[str, list[Envelope]] = defaultdict(list)
        for envelope in envelopes:
            if kind := registry.find_pulled(envelope.kind):
                queues[kind.queue].append(envelope)
        wanted = [each for queue, all in queues.items() for each in self._fitting(queue, all)]
        self._sent_at |= dict.fromkeys((each.kind for each in wanted), time.monotonic())
        return wanted

    def room(self, queue: str) -> int:
        """Return how many more messages fit in the queue, which is negative if it is overfull."""
        return most() - self._count_ready(queue)

    def _fitting(self, queue: str, envelopes: list[Envelope]) -> list[Envelope]:
        room = self._room[queue]
        if room <= 0:
            room = self.room(queue)
        self._room[queue] = room - len(envelopes)
        if room > 0:
            return envelopes[:room]
        first, now = envelopes[0], time.monotonic()
        if now < self._sent_at.get(first.kind, -math.inf) + SHARED_INTERVAL:
            return []
        # Note the time even if nothing is sent, so that the query below isn't repeated at once.
        self._sent_at[first.kind] = now
        return [first] if self._others_explain(1 - room, first.kind, queue) else []

    def _others_explain(self, places: int, name: str, queue: str) -> bool:
        """Return whether at least ``places`` other operations of the queue have due calls.

        Each such operation adds room for one wake-up. Idle operations add none, or a busy operation
        would fill their room and make them wait behind it.
        """
        sharing = (kind for kind in registry.pulled_kinds() if kind.queue == queue)
        others = [kind.name for kind in sharing if kind.name != name and not kind.is_follow_up]
        try:
            return len(others) >= places and len(self._fronts.due(others)) >= places
        except Error:
            return False  # send nothing; the dispatcher will wake a worker


def most() -> int:
    """Return how many wake-ups may wait in a queue."""
    return int(conf.SEKALI_OWNER_BURST) + 1
