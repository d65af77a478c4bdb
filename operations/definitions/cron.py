"""Reading cron expressions as people write them."""

import re
from typing import NamedTuple

_SHORTHANDS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * SUN",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 JAN *",
    "@annually": "0 0 1 JAN *",
}
_MONTHS = "JANUARY FEBRUARY MARCH APRIL MAY JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER"
_DAYS = "SUNDAY MONDAY TUESDAY WEDNESDAY THURSDAY FRIDAY SATURDAY"


class _Field(NamedTuple):
    unit: str
    #: The period after which the field starts again.
    cycle: str
    values: range
    names: str = ""


_FIELDS = (
    _Field("minutes", "hour", range(60)),
    _Field("hours", "day", range(24)),
    _Field("days", "month", range(1, 32)),
    _Field("months", "year", range(1, 13), _MONTHS),
    _Field("days", "week", range(7), _DAYS),
)


def standard(cron: str) -> str:
    """Spell out what cronsim does not read, such as ``@weekly``, ``SAT-SUN`` and ``Monday``.

    Schedules are stored in this form. Anything else stays as it is, whether it is valid or not.
    """
    texts = _SHORTHANDS.get(cron.strip().lower(), cron).split()
    if len(texts) != len(_FIELDS):
        return cron
    spelled = [
        ",".join(_standard_term(term, field) for term in text.split(","))
        for text, field in zip(texts, _FIELDS, strict=True)
    ]
    return cron if spelled == cron.split() else " ".join(spelled)


def _standard_term(term: str, field: _Field) -> str:
    if term == "?" and field.unit == "days":
        return "*"
    for name in field.names.split():
        term = re.sub(rf"\b{name}\b", name[:3], term, flags=re.IGNORECASE)
    span = re.fullmatch(r"(\w+)-(\w+)(?:/([1-9]\d?))?", term, flags=re.ASCII)
    if span is None:
        return term
    labels = [name[:3] for name in field.names.split()] or [str(value) for value in field.values]
    places = {str(value): place for place, value in enumerate(field.values)}
    places |= {label: place for place, label in enumerate(labels)}
    if field.cycle == "week":
        places["7"] = 7  # both 0 and 7 mean Sunday
    first, last = (places.get(end.upper().lstrip("0") or "0") for end in span.group(1, 2))
    if first is None or last is None or first <= last:
        return term
    return ",".join((labels[first:] + labels[: last + 1])[:: int(span[3] or 1)])


def ambiguity(cron: str) -> str | None:
    """Return why a valid cron expression may not do what its author meant, or None."""
    texts = cron.split()
    if len(texts) == len(_FIELDS) + 1:
        return (
            f"cron {cron!r} has six fields. The first is read as seconds, but in other programs "
            "the last is seconds or the year. Give five fields, or use every."
        )
    for text, field in zip(texts, _FIELDS, strict=False):
        size = len(field.values)
        for step in map(int, re.findall(r"(?:^|,)(?:\*|\d+)/(\d+)", text)):
            # Report only steps over half of the field's range, such as */45 for minutes. A shorter
            # step that leaves a remainder, such as */7, is nearly regular.
            if 2 * step > size + 1 and step != size:
                return (
                    f"cron {cron!r} does not fire every {step} {field.unit}, because a step starts "
                    f"again each {field.cycle}. Use every for an interval, or list the "
                    f"{field.unit} that you mean."
                )
    return None
