"""Metrics of the cache's counters and pending invalidations."""

from collections import defaultdict

from locks.cache import invalidation_records
from locks.cache.definition import definitions
from locks.cache.metrics import shared_totals
from operations.observability import metrics
from operations.operators.diagnostics.exporter.sample import Sample, Samples, Summary

_SUMMARIES = {
    metrics.CACHE_READ: ("read", "read_us"),
    metrics.CACHE_WAIT: ("waited", "waited_us"),
    metrics.CACHE_LOAD: ("load", "load_us"),
}
#: For each metric, maps the values of its last label to the names of the cache's counters.
_COUNTERS = {
    metrics.CACHE_VALUES: {
        name: name for name in ("hit", "stale", "miss", "bypassed", "unavailable")
    },
    metrics.CACHE_LOADS_FAILED: {"error": "load_error", "overload": "overloaded"},
    metrics.CACHE_FILLS: {"stored": "filled", "rejected": "rejected"},
    metrics.CACHE_INVALIDATIONS: {
        "applied": "invalidated",
        "failed": "invalidation_failed",
        "repeated": "reapplied",
    },
}


def values() -> Samples:
    """Yield the counters of each cache entry, summed over all processes.

    :raises CacheUnavailable: the cache does not answer
    """
    counts = shared_totals()
    for name in definitions.keys() | counts.keys():
        of_entry = defaultdict(int, counts.get(name, {}))
        for metric, (count, microseconds) in _SUMMARIES.items():
            yield Sample(metric, Summary(of_entry[count], of_entry[microseconds] / 1e6), (name,))
        for metric, by_label in _COUNTERS.items():
            for label, counter in by_label.items():
                yield Sample(metric, of_entry[counter], (name, label))
        yield Sample(metrics.CACHE_AUDITED, of_entry["audited"], (name,))
        yield Sample(metrics.CACHE_MISMATCHES, of_entry["mismatched"], (name,))


def invalidations() -> Samples:
    """Yield the number of pending cache invalidations, and the age of the oldest."""
    pending = invalidation_records.pending()
    yield Sample(metrics.INVALIDATIONS_PENDING, pending.number)
    yield Sample(metrics.INVALIDATIONS_OLDEST, pending.oldest)
