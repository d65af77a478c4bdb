"""Where moments lie on the axis of a timeline.

A sleep of a day would leave no room for a step of 20 ms, so long idle periods are drawn shorter.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import pairwise

from operations.observability.durations import duration

#: The width of a shortened idle period, as a share of the total time spent working.
IDLE = 0.2
#: The least working time, in seconds, from which the width of an idle period is computed.
LEAST_WORK = 0.05
LABELS = 4


class TimeAxis:
    """Maps times to positions between 0 and 1.

    :param moments: the beginning and the end of everything that is drawn
    :param work: the periods that are always drawn to scale
    """

    def __init__(
        self, moments: Iterable[datetime], work: Iterable[tuple[datetime, datetime]]
    ) -> None:
        periods = [(start.timestamp(), end.timestamp()) for start, end in work]
        self._times = sorted({moment.timestamp() for moment in moments}.union(*periods))
        parts, busy_until, periods = [], self._times[0], sorted(periods, reverse=True)
        for start, end in pairwise(self._times):
            while periods and periods[-1][0] <= start:
                busy_until = max(busy_until, periods.pop()[1])
            parts.append((end - start, end <= busy_until))
        widest = IDLE * max(LEAST_WORK, sum(length for length, is_busy in parts if is_busy))
        self._places, shortened = [0.0], []
        for length, is_busy in parts:
            place = self._places[-1]
            # Shorten an idle period only if that halves it, since breaks make the axis hard to
            # read.
            if is_shortened := not is_busy and length > 2 * widest:
                shortened.append((place, widest))
            self._places.append(place + (widest if is_shortened else length))
        whole = self._places[-1] or 1
        self._places = [place / whole for place in self._places]
        #: The start and the width of each shortened idle period, as fractions of the axis.
        self.shortened = [(place / whole, width / whole) for place, width in shortened]

    def place(self, moment: datetime) -> float:
        """Return the position of a time, from 0 at the first moment to 1 at the last."""
        return _interpolate(moment.timestamp(), self._times, self._places)

    def labels(self) -> list[tuple[float, str]]:
        """Return evenly spaced positions, each with the time since the first moment."""
        places: dict[str, float] = {}
        for place in (number / LABELS for number in range(LABELS + 1)):
            seconds = _interpolate(place, self._places, self._times) - self._times[0]
            places.setdefault(duration(seconds), place)
        return [(place, text) for text, place in places.items()]


def _interpolate(value: float, known: Sequence[float], results: Sequence[float]) -> float:
    index = bisect_left(known, value)
    if index in (0, len(known)):
        return results[-1 if index else 0]
    share = (value - known[index - 1]) / (known[index] - known[index - 1])
    return results[index - 1] + share * (results[index] - results[index - 1])
