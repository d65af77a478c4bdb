"""Statistics of each task and operation, from totals per minute and hour plus new attempts."""

import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any, NamedTuple

from operations.store.housekeeping import ledger_totals
from sekali.database import fetch_tuples


class Activity(NamedTuple):
    """The totals of the attempts in a period.

    :param done: attempts that ended their call as done or refused
    :param errors: attempts that raised an error or lost their worker
    :param waited: seconds that all attempts together waited for a worker
    """

    attempts: int = 0
    done: int = 0
    errors: int = 0
    waited: float = 0


class Usage(NamedTuple):
    """The worker time that one task or operation has used in a period.

    :param run_time: the mean seconds of an attempt, or of an item of a batch
    :param share: the fraction of all worker time, from 0 to 1
    """

    attempts: int = 0
    run_time: float = 0
    share: float = 0


# The totals and the uncounted attempts are read in one statement, so that no attempt counts twice.
_LAST = "(SELECT max(id) FROM operations_attempt)"
_UNCOUNTED = ledger_totals.ACTIVITY % {
    "after": f"""greatest({_LAST} - {2 * ledger_totals.BATCH},
        (SELECT counted FROM operations_ledgerposition WHERE ledger = 'operations_attempt'))""",
    "up_to": _LAST,
}
_TOTALS = f"""(
    SELECT * FROM (
        SELECT span, at, kind, attempts, done, errors, waited, ran, run_times
        FROM operations_attempttotal UNION ALL {_UNCOUNTED}
    ) AS totals
    WHERE span = %(span)s AND at >= to_timestamp(%(since)s) AND %(kind)s IN (kind, '')
) AS totals"""
_INTERVAL = "date_part('epoch', at)::bigint / %(step)s * %(step)s"
_READ = f"""
SELECT {{group}}, sum(attempts)::bigint, sum(done)::bigint, sum(errors)::bigint, sum(waited)
FROM {_TOTALS} GROUP BY 1
"""
_READ_RUN_TIMES = f"""
SELECT {_INTERVAL}, key::int, sum(value::bigint)::bigint
FROM {_TOTALS}, jsonb_each_text(run_times) GROUP BY 1, 2
"""
#: Sums the run times. Where a total lacks ``ran``, its buckets give an estimate.
_READ_USAGE = f"""
SELECT at < to_timestamp(%(middle)s) AS is_earlier, kind, sum(attempts)::bigint, sum(COALESCE(ran, (
    SELECT sum(value::bigint * {ledger_totals.GROWTH}::float8 ^ key::int) / 1000
    FROM jsonb_each_text(run_times)
), 0))
FROM {_TOTALS} GROUP BY 1, 2
"""


def recent() -> dict[str, Activity]:
    """Return the activity of each task and operation in this minute and the five before it."""
    return _read("kind", span=60, since=time.time() - 360, kind="")


def last_hour() -> dict[str, Activity]:
    return _read("kind", span=60, since=time.time() - 3600, kind="")


def last_day() -> tuple[float, dict[str, Activity]]:
    """Return the seconds in this hour and the 24 before it, and each task's activity in them."""
    since = (time.time() // 3600 - 24) * 3600
    return time.time() - since, _read("kind", span=3600, since=since, kind="")


def series(step: int, points: int, kind: str = "") -> dict[int, Activity]:
    """Return the activity in the last ``points`` intervals of ``step`` seconds, oldest first.

    The keys are the Unix times at which the intervals start.
    """
    since = _start(step, points)
    found = _read(_INTERVAL, span=min(step, 3600), since=since, kind=kind, step=step)
    return {at: found.get(at, Activity()) for at in range(since, since + points * step, step)}


def _start(step: int, points: int) -> int:
    return (int(time.time()) // step - points + 1) * step


def usage(step: int, points: int) -> tuple[dict[str, Usage], dict[str, Usage]]:
    """Return each task's usage in the period of :func:`series`, and in the period before it."""
    middle = _start(step, points)
    parameters = {"span": min(step, 3600), "since": middle - step * points, "kind": ""}
    rows = fetch_tuples(_READ_USAGE, {**parameters, "middle": middle})

    def of_period(*, earlier: bool) -> dict[str, Usage]:
        own = [row for is_earlier, *row in rows if is_earlier == earlier]
        total = sum(ran for *_, ran in own) or 1
        return {kind: Usage(number, ran / number, ran / total) for kind, number, ran in own}

    return of_period(earlier=False), of_period(earlier=True)


def run_times(kind: str, step: int, since: int) -> dict[int, Counter[int]]:
    """Count the attempts in each bucket of run time, for each interval of ``step`` seconds."""
    found: dict[int, Counter[int]] = defaultdict(Counter)
    parameters = {"span": min(step, 3600), "since": since, "kind": kind, "step": step}
    for at, bucket, attempts in fetch_tuples(_READ_RUN_TIMES, parameters):
        found[at][bucket] = attempts
    return found


def percentile(buckets: Mapping[int, int], share: float) -> float:
    """Return the seconds within which this share of the attempts ended, give or take 5%.

    Return 0 if there are no attempts.
    """
    left = share * sum(buckets.values())
    for bucket in sorted(buckets):
        left -= buckets[bucket]
        if left <= 0:
            return ledger_totals.GROWTH**bucket / 1_000
    return 0


def _read(group: str, **parameters: Any) -> dict[Any, Activity]:
    rows = fetch_tuples(_READ.format(group=group), parameters)
    return {key: Activity(*values) for key, *values in rows}
