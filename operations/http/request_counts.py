"""Counts HTTP requests and their durations, for metrics.

To stay cheap, each request changes only two numbers. The exporter derives several metrics from
them.
"""

from bisect import bisect_left

from operations.observability import process_counts

#: The number of requests, by method, route, status, bucket, and result of a submission.
REQUESTS = "requests"
#: The total duration of requests in microseconds, by route.
MICROSECONDS = "request_us"
#: Upper bounds of the buckets, in seconds.
BOUNDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, float("inf"))

_BUCKETS = [str(bound) for bound in BOUNDS]
#: Any other method is counted as "other", since each word that a client invents would become a time
#: series.
_METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
_RESULTS = {None: "", False: "accepted", True: "replayed"}


def count(
    method: str, route: str, status: int, seconds: float, replayed: bool | None = None
) -> None:
    """Count a request that has got its response.

    :param route: the URL pattern, not the path; empty if no pattern matched
    :param replayed: True for a duplicate request, False for the first request with its idempotency
        key, and None for any other
    """
    method = method if method in _METHODS else "other"
    bucket = _BUCKETS[bisect_left(BOUNDS, seconds)]
    process_counts.add(
        {
            (REQUESTS, method, route, str(status), bucket, _RESULTS[replayed]): 1,
            (MICROSECONDS, route): int(seconds * 1e6),
        }
    )
