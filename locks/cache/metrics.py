"""The totals of the cache counters, for an exporter of metrics."""

from collections import Counter, defaultdict
from collections.abc import Mapping

from locks.cache import counters
from locks.cache.errors import CacheUnavailable
from locks.cache.server import CacheServer


def totals() -> dict[str, dict[str, int]]:
    """For each entry, every counter of ``cache/counters.py``, summed over all processes.

    Includes what this process has not sent yet. The counters start again at zero when the
    cache loses its data. While the cache does not answer, they are those of this process
    alone. For the number of waiting invalidations see
    :func:`locks.cache.invalidation_records.pending`.
    """
    try:
        return shared_totals()
    except CacheUnavailable:
        return process_totals()


def shared_totals() -> dict[str, dict[str, int]]:
    """Return the same as :func:`totals`, without falling back to this process's counts.

    :raises CacheUnavailable: the cache server didn't respond
    """
    summed = Counter(counters.unsent())
    summed.update(CacheServer().totals())
    return _by_entry(summed)


def process_totals() -> dict[str, dict[str, int]]:
    """Return the counts that this process has not sent yet, by cache entry."""
    return _by_entry(counters.unsent())


def _by_entry(counts: Mapping[str, int]) -> dict[str, dict[str, int]]:
    by_entry: defaultdict[str, dict[str, int]] = defaultdict(dict)
    for field, amount in counts.items():
        entry, _, name = field.partition(":")
        by_entry[entry][name] = amount
    return dict(by_entry)
