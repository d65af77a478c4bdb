"""Sends the waiting call that makes a half-open circuit breaker's trial request.

Tasks and operations are sent by different steps of a round, but share the trials. So each step only
offers those that have due calls, and the end of the round chooses among the offers.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from operations.store.waiting import trial_order

#: Seconds after which another call is sent if the breaker is still half-open. The first call may
#: have ended without a request.
INTERVAL = 1.0

#: Takes ``newest_first``, and returns whether it has sent a call.
Sender = Callable[[bool], bool | None]
#: This round's offers, by dependency and ``kind``.
offers: dict[tuple[str, str], Sender] = {}


@dataclass
class _Turn:
    """The task or operation whose calls are sent for a trial."""

    kind: str
    newest_first: bool
    until: float


class Trials:
    """Remembers whose turn it is, for each dependency."""

    def __init__(self) -> None:
        #: Counts turns and not messages, since only the first of several messages is the trial.
        self._count = Counter[str]()
        self._turns: dict[str, _Turn] = {}
        #: When the next call of each half-open breaker is to be sent.
        self._due: dict[str, float] = {}

    def send(self) -> None:
        offered = defaultdict[str, dict[str, Sender]](dict)
        while offers:  # a stalled helper thread may add an offer at any time
            (dependency, kind), send = offers.popitem()
            offered[dependency][kind] = send
        for dependency in self._due.keys() - offered.keys():
            del self._due[dependency]
            self._turns.pop(dependency, None)
        for dependency, senders in offered.items():
            if (now := time.monotonic()) >= self._due.get(dependency, now):
                self._due[dependency] = now + INTERVAL
                self._send_one(dependency, senders, now)

    def _send_one(self, dependency: str, senders: dict[str, Sender], now: float) -> None:
        if (turn := self._turns.get(dependency)) and now < turn.until:
            if turn.kind in senders:
                senders[turn.kind](turn.newest_first)
            return
        order = trial_order.in_turn(sorted(senders), self._count[dependency])
        self._count[dependency] += 1
        for kind, newest_first in order:
            if senders[kind](newest_first):
                self._turns[dependency] = _Turn(kind, newest_first, now + trial_order.PATIENCE)
                return
