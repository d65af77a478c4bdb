"""Reads a command's rate, as a number per second or as a provider prints it."""

import argparse
import re
from collections.abc import Callable

from rest_framework.exceptions import ValidationError

from operations.definitions.rate import parse_rate

#: The end of the help text of each option that takes a rate.
EXAMPLES = "such as 5/s or 100/m. A bare number is per second"
_PRINTED = re.compile(
    r"(?P<count>(?:[1-9][0-9]{0,2}(?:,[0-9]{3})+|[0-9]+)(?:\.[0-9]+)?)"
    r" ?(?:requests?|req|calls?)? ?(?:/|per )(?P<period>.+)",
    re.IGNORECASE,
)


def per_second(text: str, read_number: Callable[[str], float] = float) -> float:
    """Convert a text such as ``5,000/h``, ``100 per minute`` or ``2`` to a number per second."""
    found = _PRINTED.fullmatch(" ".join(text.split()))
    if found and (unit := parse_rate(f"1/{found['period']}")):
        count = found["count"]
        # Scripts compute rates such as 16.667/s, which mean the same as the bare number.
        if unit.period != 1 and re.fullmatch(r"[1-9][0-9]{0,2}\.[0-9]{3}", count):
            raise argparse.ArgumentTypeError(
                f"The point in {text!r} could be a thousands separator. "
                f"Write {count.replace('.', '')} if it is, and otherwise {count}0."
            )
        if number := float(count.replace(",", "")):
            return number / unit.period
    try:
        return read_number(text)
    except ValueError, ValidationError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is neither a plain number nor a rate such as 5/s or 100/m."
        ) from None
