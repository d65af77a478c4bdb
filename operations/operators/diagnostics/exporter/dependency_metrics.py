"""Circuit breakers and retry budgets."""

from operations import dependencies
from operations.observability import metrics
from operations.operators.diagnostics.exporter.sample import Sample, Samples

_STATES = ("closed", "open", "half-open", "recovering")


def statuses() -> Samples:
    """Yield the shared breaker state, retry budget and running calls of each dependency."""
    for status in dependencies.list_statuses():
        for state in _STATES:
            yield Sample(metrics.BREAKER, status.state == state, (status.name, state))
        yield Sample(metrics.BUDGET, status.budget_left, (status.name,))
        yield Sample(metrics.CALLS, status.calls_under_way, (status.name,))
        if status.failure_ratio is not None:
            yield Sample(metrics.CALL_FAILURES, status.failure_ratio, (status.name,))
