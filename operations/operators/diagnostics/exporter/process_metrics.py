"""Metrics that each process counts for itself, such as HTTP requests."""

from collections import Counter, defaultdict

from operations.http import request_counts
from operations.observability import metrics, process_counts
from operations.observability.metrics import METRICS
from operations.operators.diagnostics.exporter.fleet_metrics import consumers as consumers  # noqa: PLC0414
from operations.operators.diagnostics.exporter.sample import Distribution, Sample, Samples


def counts() -> Samples:
    """Yield each count, summed over all processes."""
    totals: Counter[tuple[str, ...]] = Counter()
    buckets: defaultdict[str, dict[float, float]] = defaultdict(
        lambda: dict.fromkeys(request_counts.BOUNDS, 0.0)
    )
    seconds: defaultdict[str, float] = defaultdict(float)
    for (name, *labels), total in process_counts.totals().items():
        if name == request_counts.REQUESTS:
            method, route, status, bucket, result = labels
            totals[metrics.REQUESTS.name, method, route, status] += total
            buckets[route][float(bucket)] += total
            if result:
                totals[metrics.SUBMISSIONS.name, route, result] += total
        elif name == request_counts.MICROSECONDS:
            seconds[labels[0]] = total / 1e6
        elif name in METRICS:  # skip names that only another release knows
            totals[name, *labels] += total
    for (name, *labels), total in totals.items():
        yield Sample(METRICS[name], total, tuple(labels))
    for route, counted in buckets.items():
        yield Sample(metrics.REQUEST_SECONDS, Distribution(counted, seconds[route]), (route,))
