"""What each kind did over time, from totals per minute and hour plus the newest attempts."""

import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any, NamedTuple

from operations.housekeeping import ledger_totals
from sekali.database import sql_cursor


class Activity(NamedTuple):
    """
    :param done: attempts that finished their operation, also with a business refusal
    :param errors: attempts that raised an error or lost their worker
    :param waited: seconds that all attempts together waited for a worker
    """

    attempts: int = 0
    done: int = 0
    errors: int = 0
    waited: float = 0


class Usage(NamedTuple):
    """What one kind took from the workers in a period.

    :param run_time: the mean seconds of an attempt, or of an item of a batch
    :param share: its part of the time that workers spent on all kinds, from 0 to 1
    """

    attempts: int = 0
    run_time: float = 0
    share: float = 0


# One statement, so that no attempt is seen both inside and outside the totals.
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
#: The totals of earlier releases have only the buckets.
_READ_USAGE = f"""
SELECT at < to_timestamp(%(middle)s) AS is_earlier, kind, sum(attempts)::bigint, sum(COALESCE(ran, (
    SELECT sum(value::bigint * {ledger_totals.GROWTH}::float8 ^ key::int) / 1000
    FROM jsonb_each_text(run_times)
), 0))
FROM {_TOTALS} GROUP BY 1, 2
"""


def recent() -> dict[str, Activity]:
    """The current minute and the five before it, by kind."""
    return _read("kind", span=60, since=time.time() - 360, kind="")


def last_day() -> tuple[float, dict[str, Activity]]:
    """The current hour and the 24 before it: their length in seconds, and what each kind did."""
    since = (time.time() // 3600 - 24) * 3600
    return time.time() - since, _read("kind", span=3600, since=since, kind="")


def series(step: int, points: int, kind: str = "") -> dict[int, Activity]:
    """The latest intervals of ``step`` seconds, by the Unix time of their start, oldest first."""
    since = _start(step, points)
    found = _read(_INTERVAL, span=min(step, 3600), since=since, kind=kind, step=step)
    return {at: found.get(at, Activity()) for at in range(since, since + points * step, step)}


def _start(step: int, points: int) -> int:
    return (int(time.time()) // step - points + 1) * step


def usage(step: int, points: int) -> tuple[dict[str, Usage], dict[str, Usage]]:
    """By kind, for the period of :func:`series` and for the period of that length before it."""
    middle = _start(step, points)
    with sql_cursor() as cursor:
        parameters: Any = {"span": min(step, 3600), "since": middle - step * points, "kind": ""}
        cursor.execute(_READ_USAGE, {**parameters, "middle": middle})
        rows = cursor.fetchall()

    def of_period(*, earlier: bool) -> dict[str, Usage]:
        own = [row for is_earlier, *row in rows if is_earlier == earlier]
        total = sum(ran for *_, ran in own) or 1
        return {kind: Usage(number, ran / number, ran / total) for kind, number, ran in own}

    return of_period(earlier=False), of_period(earlier=True)


def run_times(kind: str, step: int, since: int) -> dict[int, Counter[int]]:
    """For each interval of :func:`series`, how many attempts are in each bucket of run time."""
    found: dict[int, Counter[int]] = defaultdict(Counter)
    with sql_cursor() as cursor:
        parameters: Any = {"span": min(step, 3600), "since": since, "kind": kind, "step": step}
        cursor.execute(_READ_RUN_TIMES, parameters)
        for at, bucket, attempts in cursor.fetchall():
            found[at][bucket] = attempts
    return found


def percentile(buckets: Mapping[int, int], share: float) -> float:
    """The seconds within which this share of the attempts ended, give or take 5%; 0 for none."""
    left = share * sum(buckets.values())
    for bucket in sorted(buckets):
        left -= buckets[bucket]
        if left <= 0:
            return ledger_totals.GROWTH**bucket / 1_000
    return 0


def _read(group: str, **parameters: Any) -> dict[Any, Activity]:
    with sql_cursor() as cursor:
        cursor.execute(_READ.format(group=group), parameters)
        return {key: Activity(*values) for key, *values in cursor.fetchall()}
