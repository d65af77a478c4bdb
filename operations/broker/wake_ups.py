"""How many wake-ups a queue gets.

A wake-up is a message that names an operation without reserving it. The worker that receives it
pulls whatever is next of that kind. While wake-ups wait in a queue no worker is idle, so further
ones would wake nobody. A queue therefore holds only a few, however long the backlog is. They may
all be of one kind, so each further kind that has due work adds one place.
"""

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable

from django.db import Error

from operations.kinds import registry
from operations.states.fronts import Fronts
from operations.states.messages import Envelope
from sekali.conf import conf

#: Seconds between two wake-ups of a kind whose queue is full of other kinds' wake-ups.
SHARED_INTERVAL = 1.0


class WakeUps:
    """What one process may still send.

    :param count_ready: returns the length of a queue
    """

    def __init__(self, count_ready: Callable[[str], int]) -> None:
        self._count_ready = count_ready
        #: By queue: the places that were free at the last count, and are not used yet.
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
        """How many more messages the queue takes now. It is negative if it has too many."""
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
        self._sent_at[first.kind] = now  # so that a refusal is not asked for again at once
        return [first] if self._others_explain(1 - room, first.kind, queue) else []

    def _others_explain(self, places: int, name: str, queue: str) -> bool:
        """Whether so many other kinds of the queue have due work, and thus a place of their own.

        Idle kinds don't count, or a busy one would fill their places and make them wait behind it.
        """
        sharing = (kind for kind in registry.pulled_kinds() if kind.queue == queue)
        others = [kind.name for kind in sharing if kind.name != name and not kind.is_follow_up]
        try:
            return len(others) >= places and len(self._fronts.due(others)) >= places
        except Error:
            return False  # the dispatcher wakes a worker


def most() -> int:
    """How many wake-ups may wait in a queue."""
    return int(conf.SEKALI_OWNER_BURST) + 1
