"""Reads the header ``Retry-After`` of an HTTP response."""

import re
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

#: The most seconds for which a server's response holds other calls back.
LONGEST = 3600.0
#: The most seconds for which a server's response delays the retry of the call that got it.
LONGEST_RETRY = 86400.0
_NUMBER = re.compile(r"[0-9]{1,20}(\.[0-9]{1,20})?\Z", re.ASCII)


def seconds_of(header: str | None, longest: float = LONGEST) -> float:
    """Return the seconds from now that ``Retry-After`` asks for, from 0 to ``longest``.

    :param header: an HTTP date or a number. The standard has whole numbers, but some servers send
        fractions. Anything else counts as 0
    """
    text = (header or "").strip()
    if _NUMBER.match(text):
        return min(float(text), longest)
    try:
        until = parsedate_to_datetime(text)
    except ValueError, OverflowError, IndexError, TypeError:
        return 0.0
    if until.tzinfo is None:
        until = until.replace(tzinfo=UTC)
    try:
        wait = (until - datetime.now(UTC)).total_seconds()
    except OverflowError:
        return 0.0
    return min(max(0.0, wait), longest)
