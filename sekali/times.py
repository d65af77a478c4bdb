"""Reads an option that takes a length of time."""

from datetime import timedelta
from numbers import Number


def seconds(value: float | timedelta, option: str) -> float:
    """Return the time in seconds, or raise a ``TypeError`` that names the option."""
    given: object = value  # mypy doesn't know that a float is a ``Number``
    if not isinstance(given, Number | timedelta):
        raise TypeError(f"{option} must be a number of seconds or a timedelta, not {value!r}.")
    return value.total_seconds() if isinstance(value, timedelta) else value
