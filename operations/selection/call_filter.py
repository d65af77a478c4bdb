"""Which calls or operations a bulk action means: the same filter in the admin and in commands."""

import math
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any
from uuid import UUID

from django import forms
from django.db.models import QuerySet
from django.db.models.expressions import RawSQL

from operations.controls import argument_values, kind_names
from operations.controls.operation_conditions import STATES, selecting
from operations.kinds import Kind, registry
from operations.models import Operation, ReplayRun
from operations.observability.redaction import redact_value
from operations.observability.stored_text import storable
from operations.selection.letter_filter import Instant, InvalidFilter

#: Operations whose arguments are compared between two readings of the clock.
COMPARED_AT_ONCE = 1_000


@dataclass(frozen=True)
class CallFilter:
    """An operation matches when it matches every value. An empty value matches all.

    :param state: a key of ``STATES``
    :param since: the earliest time of acceptance
    :param until: the time of acceptance must be before it
    :param where: the names of arguments, each with the text of its value
    """

    kinds: tuple[str, ...] = ()
    state: str = ""
    since: datetime | None = None
    until: datetime | None = None
    queue: str = ""
    where: tuple[tuple[str, str], ...] = ()

    def rows(self) -> QuerySet[Operation]:
        """The operations that match all but ``where``, for which PostgreSQL is not enough."""
        since, until = (None if at is None else at.timestamp() for at in (self.since, self.until))
        conditions = selecting(self.state, self.kinds, since, until, self.queue)
        return Operation.objects.filter(conditions).order_by()

    def as_json(self) -> dict[str, Any]:
        """The values that are set, for a run and for the audit log."""
        times = {"since": self.since, "until": self.until}
        values = vars(self) | {name: at and at.isoformat() for name, at in times.items()}
        values |= {"kinds": list(self.kinds), "where": [list(pair) for pair in self.where]}
        return {name: value for name, value in values.items() if value}

    @classmethod
    def of(cls, run: ReplayRun) -> "CallFilter":
        """The filter of a bulk run."""
        data = run.selection or {}
        values = {**data, "kinds": tuple(data.get("kinds", ()))}
        values["where"] = tuple(map(tuple, data.get("where", ())))
        values |= {name: datetime.fromisoformat(data[name]) for name in data.keys() & _TIMES}
        return cls(**values)


_TIMES = {"since", "until"}


class ArgumentField(forms.CharField):
    """``name=value``, which becomes a pair of texts."""

    widget = forms.TextInput(attrs={"placeholder": "customer_id=4711"})

    def __init__(self, **options: Any) -> None:
        super().__init__(max_length=2_000, strip=False, **options)

    def clean(self, value: Any) -> tuple[str, str] | None:
        if not (text := super().clean(value)) and not self.required:
            return None
        name, equals, wanted = text.partition("=")
        if not (equals and name.strip()) or storable(text) != text:
            raise forms.ValidationError("Enter a name and a value, such as customer_id=4711.")
        pair = {name.strip(): wanted}
        if redact_value(pair) != pair:  # the filter of a run is shown, and is in the audit log
            raise forms.ValidationError("This value is hidden, so calls cannot be selected by it.")
        return pair.popitem()


_FIELDS: dict[str, forms.Field] = {
    "state": forms.ChoiceField(
        choices=[(name, name) for name in STATES],
        error_messages={"invalid_choice": f"Choose from: {', '.join(STATES)}."},
    ),
    "since": Instant(),
    "until": Instant(),
    "queue": forms.CharField(max_length=255),
}


def parse(
    kinds: Collection[str], values: Mapping[str, Any], where: Collection[str] = ()
) -> CallFilter:
    """Read a filter from texts. A value of None is left out.

    :raises InvalidFilter: a name is unknown, or a value is empty or invalid. A typo or an unset
        shell variable must not select every call
    """
    errors = {name: ["Unknown filter."] for name in values.keys() - _FIELDS.keys()}

    def cleaned(name: str, field: forms.Field, text: Any) -> Any:
        try:
            return field.clean(text)
        except forms.ValidationError as error:
            is_empty = any(each.code == "required" for each in error.error_list)
            errors[name] = ["Enter a value, or leave it out."] if is_empty else error.messages
            return None

    given = {
        name: cleaned(name, field, values[name])
        for name, field in _FIELDS.items()
        if values.get(name) is not None
    }
    pairs = {cleaned("where", ArgumentField(), text) for text in where}
    if given.get("since") and given.get("until") and given["since"] >= given["until"]:
        errors["until"] = ["The period ends before this time, which must be later than since."]
    if errors:
        raise InvalidFilter(errors)
    calls = CallFilter(tuple(sorted(kinds)), **given, where=tuple(sorted(pairs)))
    for name, _ in calls.where:
        calls = replace(calls, kinds=with_argument(calls.kinds, name, field="where"))
    return calls


def with_argument(kinds: Collection[str], name: str, *, field: str) -> tuple[str, ...]:
    """Those of the kinds, or of all kinds, whose calls can show an argument of this name.

    :param field: the input that has named the argument
    :raises InvalidFilter: there are none
    """
    known: list[Kind] = [kind for kind in registry.kinds() if kind.name in kinds or not kinds]
    having = [kind for kind in known if argument_values.has_parameter(kind, name)]
    if showing := [kind for kind in having if not argument_values.is_always_hidden(kind, name)]:
        return tuple(sorted(kind.name for kind in showing))
    if having:
        text = f"{name} is hidden, so calls cannot be selected or grouped by it."
    elif len(known) == 1:
        text = f"{kind_names.label(known[0].name)} has no argument {name!r}."
    else:
        text = f"No such task or operation has an argument {name!r}."
    raise InvalidFilter({field: [text]})


@dataclass(frozen=True)
class Limits:
    """How many operations somebody who waits for the answer may have read, and for how long."""

    rows: int | None = None
    seconds: float = math.inf


def with_ids(ids: list[UUID]) -> QuerySet[Operation]:
    """These operations. The ids are one parameter, since there may be a million."""
    return Operation.objects.filter(pk__in=RawSQL("SELECT unnest(%s::uuid[])", [ids])).order_by()


def find(
    rows: QuerySet[Operation],
    where: tuple[tuple[str, str], ...],
    limits: Limits,
    enough: float = math.inf,
) -> tuple[list[UUID], bool]:
    """The ids of the rows with these arguments, newest first, and whether all rows were read.

    :param enough: stop after so many
    """
    deadline = time.monotonic() + limits.seconds
    ids = list(rows.order_by("-seq").values_list("pk", flat=True)[: limits.rows])
    found: list[UUID] = []
    for start in range(0, len(ids), COMPARED_AT_ONCE):
        if len(found) >= enough or (start and time.monotonic() > deadline):
            return found, False
        part = ids[start : start + COMPARED_AT_ONCE]
        matches = set(argument_values.matching(part, where))
        found += [id for id in part if id in matches]
    return found, len(ids) != limits.rows
