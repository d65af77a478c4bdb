"""The option ``rate``, and the token bucket that paces replays and recovering dependencies."""

import math
import re
from typing import NamedTuple

#: Each start is a row until its period is over.
MAX_COUNT = 100_000
#: The length of each unit of time.
SECONDS = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
}
_RATE = re.compile(r" *([0-9]+(?:\.[0-9]+)?) */ *([1-9][0-9]{0,3})? *([A-Za-z]+) *")


class Rate(NamedTuple):
    """No ``period``, in seconds, has more than so many ``starts``."""

    starts: int
    period: float


def parse_rate(text: str) -> Rate | None:
    """Return None if it is no rate. A fraction lengthens the period: ``0.5/s`` is one in 2 s."""
    match = _RATE.fullmatch(text)
    if not match or not 0.001 <= (number := float(match[1])) <= MAX_COUNT:
        return None
    if match[3] == "M" or not (unit := SECONDS.get(match[3].lower())):  # M may mean a month
        return None
    return Rate(math.ceil(number), int(match[2] or 1) * unit * math.ceil(number) / number)


def refilled(tokens: float, rate: float, seconds: float) -> float:
    """The tokens of a bucket that has gained ``rate`` a second for so long.

    It holds one second's tokens at most, but always has room for one. A rate of 0 empties it.
    """
    return min(max(1.0, rate), tokens + rate * seconds) if rate > 0 else 0.0
