"""The field for a length of time, such as the interval of a schedule."""

import re
from datetime import timedelta
from typing import Any

from django import forms

from operations.definitions.rate import SECONDS

_UNITS = {"": 1, **SECONDS, **dict.fromkeys(("w", "week", "weeks"), 7 * 86_400)}
_EXAMPLES = "such as 90 s, 15 min, 2 h or 1 day"
_PART = r"([0-9]+(?:\.[0-9]+)?) ?([a-z]*) ?"
#: The formats that Django parses unambiguously: ``1 day, 02:30:00``, ``02:30:00`` and ISO 8601.
_COMPLETE = r"([0-9]+ (days?,? )?)?[0-9]+:[0-5][0-9]:[0-5][0-9](\.[0-9]+)?|P[0-9DTHMSW.]+"


class IntervalField(forms.DurationField):
    """A duration field that accepts units, as in ``15 min``, and rejects ambiguous input.

    Django's own field reads ``01:00`` as a minute, and ``3,600`` as 3.6 seconds.

    :param needs_unit: reject a bare number, which otherwise means seconds
    """

    def __init__(self, *, needs_unit: bool = False, **options: Any) -> None:
        self.needs_unit = needs_unit
        help_text = f"Instead of cron: a length of time, {_EXAMPLES}. A bare number is seconds."
        super().__init__(**{"help_text": help_text, **options})

    def to_python(self, value: Any) -> timedelta | None:
        if not isinstance(value, str):
            return super().to_python(value)
        text = " ".join(value.split())
        if len(text) > 100:
            raise forms.ValidationError(f"Enter a length of time, {_EXAMPLES}.")
        if found := re.fullmatch(r"([0-9]+):([0-9]{2})", text):
            first, second = map(int, found.groups())
            raise forms.ValidationError(
                f"{text} could mean {first} h {second} min, or {first} min {second} s. Write one "
                "of those, or use cron for a time of day."
            )
        if found := re.match(r"([1-9][0-9]{0,2})([.,])([0-9]{3})(?![0-9])", text):
            whole, mark, rest = found.groups()
            raise forms.ValidationError(
                f"{found[0]} could mean {whole}{rest} or {float(f'{whole}.{rest}'):g}, because "
                f"'{mark}' separates thousands in some countries and decimals in others. "
                "Write the number without it, with a smaller unit if necessary."
            )
        if not text or re.fullmatch(_COMPLETE, text):
            return super().to_python(text)
        parts = re.findall(_PART, text)
        units = {unit for _, unit in parts}
        # Reject "1 30" and "1 h 30", where the unit of the 30 is unknown.
        is_unclear = not units <= _UNITS.keys() or ("" in units and len(parts) > 1)
        if is_unclear or re.sub(_PART, "", text):
            raise forms.ValidationError(f"Enter a length of time, {_EXAMPLES}.")
        if self.needs_unit and "" in units:
            raise forms.ValidationError(f"Add a unit, such as {text} min or {text} h.")
        seconds = sum(float(number) * _UNITS[unit] for number, unit in parts)
        return super().to_python(f"{seconds:f}")
