"""The totals of the cache counters, for an exporter of metrics."""

from collections import Counter, defaultdict
from collections.abc import Mapping

from locks.cache import counters
from locks.cache.server import CacheServer


def shared_totals() -> dict[str, dict[str, int]]:
    """Return every counter of ``cache/counters.py`` for each entry, summed over all processes.

    The sums include what this process has not sent yet, and restart when the cache loses its data.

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
