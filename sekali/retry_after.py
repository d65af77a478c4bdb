"""Reads the header ``Retry-After`` of an HTTP response."""

import re
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

#: The longest wait in seconds that a server may ask for.
LONGEST = 3600.0
_NUMBER = re.compile(r"[0-9]{1,20}(\.[0-9]{1,20})?\Z", re.ASCII)


def seconds_of(header: str | None) -> float:
    """Return the seconds from now that ``Retry-After`` asks for, from 0 to :data:`LONGEST`.

    :param header: an HTTP date or a number. The standard has whole numbers, but some servers send
        fractions. Anything else counts as 0
    """
    text = (header or "").strip()
    if _NUMBER.match(text):
        return min(float(text), LONGEST)
    try:
        until = parsedate_to_datetime(text)
    except (ValueError, OverflowError, IndexError, TypeError):
        return 0.0
    if until.tzinfo is None:
        until = until.replace(tzinfo=UTC)
    try:
        wait = (until - datetime.now(UTC)).total_seconds()
    except OverflowError:
        return 0.0
    return min(max(0.0, wait), LONGEST)
