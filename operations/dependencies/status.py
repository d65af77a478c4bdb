"""The status of a dependency, in numbers for operators."""

from collections import Counter
from dataclasses import dataclass

from operations.dependencies.circuit_breaker import BreakerStatistics


@dataclass(frozen=True)
class WorkerShare:
    """Calls under way in one worker, and how many it may make at once (0: any number)."""

    worker: str
    calls: int
    places: int


@dataclass(frozen=True)
class DependencyStatus:
    """The status of a dependency, from all processes together.

    :param state: ``closed``, ``open``, ``half-open`` or ``recovering``
    :param opens_in: seconds until an open breaker allows a trial call
    :param recovery_rate: attempts a second that may call while the dependency is recovering
    :param calls_per_second: ended calls, on average over the breaker's window
    :param failure_ratio: the fraction of those calls that failed, or None if there were no calls
    :param budget_left: retries that the retry budget still allows
    :param share_in_use: how close the busiest worker is to its limit on simultaneous calls, such as
        0.5 for three calls out of six
    :param changed_ago: seconds since the breaker opened or closed, if that is known
    """

    name: str
    state: str
    opens_in: float
    recovery_rate: float | None
    calls_per_second: float
    failure_ratio: float | None
    budget_left: float
    calls_under_way: int
    share_in_use: float
    workers: list[WorkerShare]
    changed_ago: float | None = None


def status_from(name: str, statistics: BreakerStatistics, window: float) -> DependencyStatus:
    """Compute a dependency's status from its breaker's counts over ``window`` seconds."""
    ended = statistics.succeeded + statistics.failed
    workers = Counter(statistics.calls)
    return DependencyStatus(
        name=name,
        state=statistics.state,
        opens_in=round(statistics.wait, 3),
        recovery_rate=statistics.rate if statistics.state == "recovering" else None,
        calls_per_second=round(ended / window, 3),
        failure_ratio=round(statistics.failed / ended, 4) if ended else None,
        budget_left=round(max(0.0, statistics.retries_allowed - statistics.retries), 1),
        calls_under_way=len(statistics.calls),
        share_in_use=max(
            (count / places for (_, places), count in workers.items() if places), default=0.0
        ),
        workers=[
            WorkerShare(worker, count, places)
            for (worker, places), count in sorted(workers.items())
        ],
        changed_ago=statistics.changed_ago,
    )
