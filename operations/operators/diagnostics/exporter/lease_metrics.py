"""Metrics of the held leases, and counters of acquired, rejected and lost leases."""

from collections import defaultdict

from locks import LeaseUnavailable
from locks.leases.held_leases import held_leases
from locks.leases.metrics import totals
from operations.observability import metrics, process_counts
from operations.operators.diagnostics.exporter.sample import Sample, Samples, Summary
from sekali.conf import conf


def leases() -> Samples:
    """Yield the number of held leases, the oldest one's age, and all processes' counters."""
    held = held_leases()
    yield Sample(metrics.LEASES, len(held))
    yield Sample(metrics.LEASES_OLDEST, held[0].age if held else 0.0)
    counts = defaultdict(int, totals())
    if conf.LOCKS_BACKEND == "postgres":
        try:
            sent = process_counts.totals()
        except LeaseUnavailable:
            return  # omit the counters, so that they don't seem to fall to zero
        for (name, *labels), total in sent.items():
            if name == process_counts.LEASES:
                counts[labels[0]] += total
    for result in ("acquired", "refused", "unavailable"):
        yield Sample(metrics.ACQUIRES, counts[result], (result,))
    yield Sample(metrics.LEASE_WAIT, Summary(counts["waited"], counts["waited_ms"] / 1e3))
    for reason in ("expired", "taken"):
        yield Sample(metrics.LEASES_LOST, counts[f"lost_{reason}"], (reason,))
    yield Sample(metrics.RELEASES_FAILED, counts["release_failed"], ("unavailable",))
    yield Sample(metrics.RELEASES_FAILED, counts["release_mismatched"], ("mismatch",))
    yield Sample(metrics.STALE_WRITES, counts["stale_write"])
