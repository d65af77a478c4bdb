"""Counts of what leaves no row in the database, such as answered requests.

Each process adds its counts up, and sends them every two seconds to the server of the leases, where
they are summed in one hash. So a recycled process leaves nothing behind, and a killed one loses
only its last counts. The totals start again at zero when that server loses its data.
"""

import atexit
import threading

from locks import LeaseUnavailable
from locks.leases import counters as lease_counters
from locks.unsent_counts import UnsentCounts
from sekali import lazy, redis_use
from sekali.conf import conf
from sekali.in_memory import is_in_memory
from sekali.reporting import Guard

server_for = lazy.function("locks.leases.backends.valkey.server:server_for")

#: The hash with the totals of all processes. A field is the name and the labels of a series.
KEY = "sekali:counts"
#: Seconds between two sendings of a process.
INTERVAL = 2.0
#: The name of the counts of leases whose store keeps none.
LEASES = "leases"
_SEPARATOR = "\t"
_guard = Guard("metrics")

Series = tuple[str, ...]


class _Counts(UnsentCounts[Series]):
    """Sends the counts from a thread that the first count starts, in each process anew."""

    def _reset(self) -> None:
        super()._reset()
        self._is_sending = False

    def add_and_send(self, counts: dict[Series, int]) -> None:
        self.add(counts)
        if self._is_sending:
            return
        with self._lock:
            starts, self._is_sending = not self._is_sending, True
        if starts:
            threading.Thread(target=_send_regularly, name="counts", daemon=True).start()
            atexit.register(send)


_unsent = _Counts()


def add(counts: dict[Series, int]) -> None:
    """Add to the totals of these series: each is the name of a metric and the values of its labels.

    Labels must have few different values, none of them with a tab.
    """
    with _guard:
        _unsent.add_and_send(counts)


def send_lease_counts() -> None:
    """Send also what happens to the leases of this process, if these are rows in PostgreSQL.

    With the other store, the calls for leases take their counts along.
    """
    if conf.LOCKS_BACKEND == "postgres":
        add({})


def send() -> None:
    """Send what this process has counted. If the server does not answer, it is sent later."""
    with _guard:
        _send()


def _send() -> None:
    if is_in_memory(conf.LOCKS_URL):
        return
    taken = _unsent.take()
    if conf.LOCKS_BACKEND == "postgres":
        taken.update({(LEASES, name): n for name, n in lease_counters.take().items()})
    if not (taken and redis_use.is_needed()):
        return
    try:
        server_for().pipeline(
            [("HINCRBY", KEY, _SEPARATOR.join(series), n) for series, n in taken.items()]
        )
    except LeaseUnavailable:
        _unsent.add(taken)


def totals() -> dict[Series, int]:
    """The sums over all processes.

    :raises LeaseUnavailable: the server of the leases does not answer
    """
    if is_in_memory(conf.LOCKS_URL):
        return dict(_unsent.read())
    answer = server_for().call("HGETALL", KEY)
    return {
        tuple(name.decode().split(_SEPARATOR)): int(total)
        for name, total in zip(answer[::2], answer[1::2], strict=True)
    }


def _send_regularly() -> None:
    never = threading.Event()  # a project's test may mock ``time.sleep()``, and count its calls
    while not never.wait(INTERVAL):
        send()
