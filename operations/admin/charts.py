"""Bar charts for ``charts.html``. Positions are percentages, so they fit any width."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from itertools import count
from typing import Any, NamedTuple

from django.utils import timezone

from operations.observability.durations import duration
from operations.operators.diagnostics.figures import kind_history


class Period(NamedTuple):
    """The time span of a chart.

    :param step: seconds per bar; ``unit`` is the same length in words
    :param tick: seconds between the labels of the axis
    """

    step: int
    points: int
    unit: str
    tick: int
    axis_format: str


PERIODS = {
    "hour": Period(60, 60, "minute", 900, "%H:%M"),
    "day": Period(3_600, 24, "hour", 6 * 3_600, "%H:%M"),
    "week": Period(3 * 3_600, 56, "3 hours", 86_400, "%a"),
}


def charts(period: str, kind: str = "") -> list[dict[str, Any]]:
    """Return the charts of throughput, errors and waiting time.

    With ``kind``, they cover only that task or operation, and a chart of its run time is added.
    """
    span = PERIODS[period]
    series = kind_history.series(span.step, span.points, kind)
    times = [datetime.fromtimestamp(at, timezone.get_current_timezone()) for at in series]
    attempts, done, errors, waited = zip(*series.values(), strict=True)
    means = [seconds / max(1, number) for seconds, number in zip(waited, attempts, strict=True)]
    mean = sum(waited) / max(1, sum(attempts))

    def chart(
        title: str, note: str, totals: Sequence[float], *layers: Any, show: Callable[[float], str]
    ) -> dict[str, Any]:
        """Build one chart. Each layer has a value per bar; layers after the first are pale."""
        tops = _round_times() if show is duration else _round_numbers(1)
        top = next(number for number in tops if number >= max(map(max, layers)))
        bars = [
            {
                "x": f"{index / span.points:.2%}",
                "layers": [(f"{1 - each / top:.2%}", f"{each / top:.2%}") for each in values],
                "value": f"{at:%a %H:%M} · {' / '.join(map(show, values))}",
                "tick": at.strftime(span.axis_format)
                if (at.hour * 3_600 + at.minute * 60) % span.tick < span.step
                else "",
            }
            for index, (at, *values) in enumerate(zip(times, *layers, strict=True))
        ]
        return {
            "title": title,
            "note": note,
            "total": " / ".join(map(show, totals)) or "-",
            "bars": bars,
            "width": f"{1 / span.points:.2%}",
            "levels": [(f"{1 - share:.0%}", show(top * share)) for share in (0, 0.5, 1)],
        }

    in_all = f"in the last {period}, one bar per {span.unit}"
    whole = "{:,.0f}".format
    found = [
        chart("Throughput", f"Finished {in_all}", [sum(done)], done, show=whole),
        chart("Errors", f"Failed attempts {in_all}", [sum(errors)], errors, show=whole),
        chart("Waiting time", "Mean wait for a worker", [mean], means, show=duration),
    ]
    if kind:
        counted, shares = kind_history.run_times(kind, span.step, min(series)), (0.5, 0.95)
        together = sum(counted.values(), Counter())
        totals = [kind_history.percentile(together, share) for share in shares if together]
        layers = (
            [kind_history.percentile(counted[at], share) for at in series] for share in shares
        )
        note = "Median / 95th percentile"
        found.append(chart("Run time", note, totals, *layers, show=duration))
    return found


def _round_numbers(least: float) -> Iterator[float]:
    return (least * digit * 10**power for power in count() for digit in (2, 4, 6, 8, 10))


def _round_times() -> Iterator[float]:
    """Yield rising candidates, in seconds, for the top of an axis of durations.

    Each candidate and its half are round numbers in the unit in which they are shown.
    """
    for unit, limit in ((0.01, 101), (120, 7_200), (7_200, 172_800), (172_800, float("inf"))):
        for seconds in _round_numbers(unit):
            if seconds >= limit:
                break
            yield seconds
