"""Form fields that read a date and time in any format that the admin prints."""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import Any

from django import forms
from django.utils import timezone
from django.utils.formats import date_format

from operations.definitions.rate import SECONDS

#: Matches a time such as ``Tue 2026-12-29 08:00:00 CET (3 h from now)``. For a schedule, that may
#: follow the time in the schedule's own zone and an equals sign.
_WITH_WORDS = re.compile(
    r"(?:.* = )?(?:[^\W\d]{2,3} )?(?P<time>[-0-9]{10} [0-9:.]{5,15}(?: ?[-+][0-9:]{2,5})?)"
    r"(?: (?P<zone>[A-Za-z]{3,5}))?(?: \(.* from now\))?"
)
_RELATIVE = re.compile(r"(?P<ahead>in )?(?P<number>[0-9]{1,5}) ?(?P<unit>[a-z]+)(?(ahead)| ago)")
#: A text with more characters than this can't be a printed time, and isn't examined.
_LONGEST = 100


class PrintedTime(forms.DateTimeField):
    """A ``DateTimeField`` that also reads zone names and the format of the admin's lists."""

    def to_python(self, value: Any) -> datetime | None:
        try:
            return super().to_python(value)
        except forms.ValidationError:
            text = " ".join(str(value).split())
            other = self._respelled(text) if len(text) <= _LONGEST else None
            if other is None:
                raise
            return super().to_python(other)

    def _respelled(self, text: str) -> str | None:
        """Convert a time that the admin has printed to ISO 8601, or return None for other text."""
        found = _WITH_WORDS.fullmatch(text)
        if found:
            return _in_zone(found["time"], found["zone"]) if found["zone"] else found["time"]
        return _from_list_format(text)


class PrintedOrRelativeTime(PrintedTime):
    """A :class:`PrintedTime` that also reads ``5 min ago`` and ``in 3 h``.

    Don't use it for a call's argument, whose value would change between the preview and the call.
    """

    def _respelled(self, text: str) -> str | None:
        found = _RELATIVE.fullmatch(text)
        if not found or found["unit"] not in SECONDS:
            return super()._respelled(text)
        distance = timedelta(seconds=int(found["number"]) * SECONDS[found["unit"]])
        return (timezone.now() + (distance if found["ahead"] else -distance)).isoformat()


def _in_zone(time: str, zone: str) -> str | None:
    """Return the ISO text for a time with a zone abbreviation such as CET, or None.

    Only UTC and the current zone are recognized, because abbreviations aren't unique.
    """
    with suppress(ValueError, OverflowError):
        naive = datetime.fromisoformat(time)
        for tzinfo, fold in product((timezone.get_current_timezone(), UTC), (0, 1)):
            moment = naive.replace(tzinfo=tzinfo, fold=fold)
            if moment.tzname() == zone and not naive.tzinfo:
                return moment.isoformat()
    return None


def _from_list_format(text: str) -> str | None:
    """Find the time that Django prints as this text, such as ``Dec. 29, 2026, 8 p.m.``.

    Each language has its own format and words. So this prints every time that the text's numbers
    could stand for, and compares the result.
    """
    numbers = {int(digits) for digits in re.findall("[0-9]+", text)}
    years = {number for number in numbers if number >= 1000}
    small = numbers - years
    if len(years) != 1 or len(small) > 4 or " " not in text:
        return None
    hours = {0, 12, *small, *(number + 12 for number in small)}
    for parts in product(years, range(1, 13), small, hours, {0, *small}):
        with suppress(ValueError, OverflowError):
            moment = datetime(*parts)  # noqa: DTZ001  (the field adds the current zone)
            if date_format(moment, "DATETIME_FORMAT").split() == text.split():
                return moment.isoformat()
    return None
