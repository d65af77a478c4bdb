"""Serializer fields that are stricter about their input than those of Django REST framework."""

import math
import re
from typing import Any

from rest_framework import serializers

#: A float above this value may stand for several integers, so it is rejected as an integer.
_LARGEST_EXACT = 2**53
#: The longest string that is read as a number, in characters.
_LONGEST = 100
_WHOLE = re.compile(r"-?[0-9]+")
_DECIMAL = re.compile(r"-?[0-9]+(\.[0-9]+)?")


class IntegerField(serializers.IntegerField):
    """A whole number in JSON, also as ``1.0``, or a string of its decimal digits.

    Other forms that Python reads are invalid: ``1_0``, ``+1``, `` 1``, or digits of other scripts.
    """

    def to_internal_value(self, data: Any) -> int:
        """Return the integer, or raise ``ValidationError`` with the code ``invalid``."""
        number = _whole(data)
        if number is None:
            self.fail("invalid")
        return number


class NumberField(serializers.FloatField):
    """A finite number in JSON, or a string of its decimal digits: ``0.5``.

    Other forms that Python reads are invalid: ``nan``, ``inf``, ``1e5``, ``1_0``, ``.5``, ``true``.
    """

    def to_internal_value(self, data: Any) -> float:
        """Return the number, or raise ``ValidationError`` with the code ``invalid``."""
        number = _number(data)
        if number is None:
            self.fail("invalid")
        return number


class TextField(serializers.CharField):
    """A string in JSON. A number is invalid, instead of being converted to text.

    Whitespace around the text counts towards its length, as the OpenAPI document says.
    """

    def to_internal_value(self, data: Any) -> str:
        """Return the text, or raise ``ValidationError`` with ``invalid`` or ``max_length``."""
        if not isinstance(data, str):
            self.fail("invalid")
        if self.max_length is not None and len(data) > self.max_length:
            self.fail("max_length", max_length=self.max_length)
        return data.strip() if self.trim_whitespace else data


class BooleanField(serializers.BooleanField):
    """``true`` or ``false`` in JSON. Values such as ``1`` or ``"yes"`` are invalid."""

    def to_internal_value(self, data: Any) -> bool:
        """Return the boolean, or raise ``ValidationError`` with the code ``invalid``."""
        if not isinstance(data, bool):
            self.fail("invalid", input=data)
        return data


def _number(data: Any) -> float | None:
    match data:
        case bool():
            return None
        case int() | float():
            pass
        case str() if len(data) <= _LONGEST and _DECIMAL.fullmatch(data):
            pass
        case _:
            return None
    try:
        number = float(data)
    except OverflowError:
        return None
    return number if math.isfinite(number) else None


def _whole(data: Any) -> int | None:
    match data:
        case bool():
            return None
        case int():
            return data
        case float() if data.is_integer() and abs(data) <= _LARGEST_EXACT:
            return int(data)
        case str() if len(data) <= _LONGEST and _WHOLE.fullmatch(data):
            return int(data)
    return None
