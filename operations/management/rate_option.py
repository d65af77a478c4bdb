"""Reads a command's rate, as a number per second or as the option ``rate`` spells it."""

import argparse
from collections.abc import Callable

from rest_framework.exceptions import ValidationError

from operations.kinds.rate import parse_rate

#: The end of the help text of each option that takes a rate.
EXAMPLES = "such as 5/s or 100/m. A bare number is per second"


def per_second(text: str, read_number: Callable[[str], float] = float) -> float:
    """Convert a text such as ``120/m`` or ``2`` to a number per second."""
    if rate := parse_rate(text):
        return rate.starts / rate.period
    try:
        return read_number(text)
    except (ValueError, ValidationError):
        raise argparse.ArgumentTypeError(
            f"{text!r} is neither a plain number nor a rate such as 5/s or 100/m."
        ) from None
