"""Sends the waiting call that makes a half-open circuit breaker's trial request.

Tasks and operations are sent by different steps of a round, but share the trials. So each step only
offers those that have due calls, and the end of the round chooses among the offers.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Callable

from operations.states import trial_order

#: Seconds after which another call is sent if the breaker is still half-open. The first call may
#: have no worker, or may have ended without a request.
PATIENCE = 1.0

#: This round's offers, by dependency and ``kind``. Each function takes ``newest_first``, and
#: returns whether it has sent a call.
offers: dict[tuple[str, str], Callable[[bool], bool | None]] = {}


class Trials:
    """Remembers whose turn it is, for each dependency."""

    def __init__(self) -> None:
        #: Counts trials and not messages, since only the first of several messages is the trial.
        self._trials = Counter[str]()
        #: For each half-open breaker, how many calls were sent, and when the next one is due.
        self._sent: dict[str, tuple[int, float]] = {}

    def send(self) -> None:
        offered = defaultdict[str, dict[str, Callable[[bool], bool | None]]](dict)
        while offers:  # a stalled helper thread may add an offer at any time
            (dependency, kind), send = offers.popitem()
            offered[dependency][kind] = send
        for dependency in self._sent.keys() - offered.keys():
            del self._sent[dependency]
            self._trials[dependency] += 1
        for dependency, senders in offered.items():
            sent, due = self._sent.get(dependency, (0, 0.0))
            if time.monotonic() < due:
                continue
            self._sent[dependency] = sent + 1, time.monotonic() + PATIENCE
            turn = self._trials[dependency] + sent
            for kind, newest_first in trial_order.in_turn(sorted(senders), turn):
                if senders[kind](newest_first):
                    break
