"""One value of a metric."""

from collections.abc import Iterable
from dataclasses import dataclass

from operations.observability.metrics import Metric


@dataclass(frozen=True)
class Distribution:
    """The value of a histogram.

    :param buckets: by upper bound, the observations up to it that are in no lower bucket
    :param total: the sum of all observations
    """

    buckets: dict[float, float]
    total: float


@dataclass(frozen=True)
class Summary:
    """The value of a summary: the number of observations, and their sum."""

    count: float
    total: float


@dataclass(frozen=True)
class Sample:
    """The value of one time series, with the values of the metric's labels in their order."""

    metric: Metric
    value: float | Distribution | Summary
    labels: tuple[str, ...] = ()


Samples = Iterable[Sample]
