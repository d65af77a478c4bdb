"""The requests to ``@idempotent`` views, from PostgreSQL."""

from operations.controls import unknown_outcomes
from operations.diagnostics.exporter.sample import Sample, Samples
from operations.observability import metrics


def unknown() -> Samples:
    """The unknown outcomes that nobody has checked."""
    yield Sample(metrics.UNKNOWN_OUTCOMES, unknown_outcomes.summary().number)
