"""Formats durations and times for operators."""

from contextlib import suppress
from datetime import datetime

from django.utils import timezone


def local(moment: datetime) -> datetime:
    """Convert a time to the current time zone, as Django's templates do."""
    return moment.astimezone(timezone.get_current_timezone())


def local_text(value: object) -> str:
    """Return a value as text. A time with an offset gets the admin's format and zone."""
    with suppress(ValueError, OverflowError):
        if (moment := datetime.fromisoformat(str(value))).tzinfo or isinstance(value, datetime):
            return f"{local(moment):%Y-%m-%d %H:%M:%S %Z}"
    return str(value)


def duration(seconds: float) -> str:
    """Round to one unit: ``40 ms``, ``2.5 s``, ``17 min``, ``5 h``, ``3 days``."""
    for unit, length in (("days", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    if 0 < seconds < 1:
        return f"{seconds * 1_000:.0f} ms"
    return f"{round(max(0, seconds), 1 if seconds < 10 else 0):g} s"
