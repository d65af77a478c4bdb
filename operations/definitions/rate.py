"""The option ``rate``, and the token bucket that paces replays and recovering dependencies."""

import math
import re
from typing import NamedTuple

#: The largest count in a rate. There is a limit because each start is stored as a row until the
#: rate's period is over.
MAX_COUNT = 100_000
#: A dependency's starts are counted under its name with this prefix. No task's name has a space.
OF_DEPENDENCY = "dependency "
LONGEST_NAME = 100 - len(OF_DEPENDENCY)
#: The length of each unit of time, in seconds.
SECONDS = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
}
_RATE = re.compile(r" *([0-9]+(?:\.[0-9]+)?) */ *([1-9][0-9]{0,3})? *([A-Za-z]+) *")


class Rate(NamedTuple):
    """A limit of ``starts`` starts within any ``period`` seconds."""

    starts: int
    period: float


def parse_rate(text: str) -> Rate | None:
    """Parse a rate such as ``10/m``, or return None. ``0.5/s`` becomes one start in 2 seconds."""
    match = _RATE.fullmatch(text)
    if not match or not 0.001 <= (number := float(match[1])) <= MAX_COUNT:
        return None
    if match[3] == "M" or not (unit := SECONDS.get(match[3].lower())):  # M may mean a month
        return None
    return Rate(math.ceil(number), int(match[2] or 1) * unit * math.ceil(number) / number)


def problem_with_rate(text: str) -> str:
    """Return an error message if the text is neither a rate nor empty."""
    if not text or parse_rate(text):
        return ""
    return (
        f"rate {text!r} is not a number from 0.001 to {MAX_COUNT} with /s, /m, /h or /d, "
        "such as '10/m'."
    )


def refilled(tokens: float, rate: float, seconds: float) -> float:
    """Return a token bucket's level after it has gained ``rate`` per second for ``seconds``.

    The bucket holds one second's tokens, or one token if that is more. A rate of 0 empties it.
    """
    return min(max(1.0, rate), tokens + rate * seconds) if rate > 0 else 0.0
