"""The totals of the lease counters, for an exporter of metrics."""

from collections import Counter

from locks.leases import counters
from locks.leases.backends.interface import Backend
from locks.leases.backends.selection import backend_for
from locks.leases.retry import retry_once


def totals(backend: Backend | str | None = None) -> dict[str, int]:
    """Return every counter of ``leases/counters.py``, summed over all processes.

    The sums include what this process has not sent yet. The counters start again at zero when the
    lease server loses its data. Raises :class:`locks.LeaseUnavailable`.
    """
    summed = Counter(retry_once(backend_for(backend).counts))
    summed.update(counters.unsent.read())
    return dict(summed)
