"""Which dead letters a person means: the same filter in the admin, the API and at the command line.

``parse({"kind": "purchases.purchase", "text": "timeout"})`` reads it from texts, and
``LetterFilter.as_query`` gives the same texts back, for an address or a replay run.
"""

import re
from collections.abc import Container, Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any

from django import forms
from django.db.models import QuerySet
from django.http import QueryDict

from operations.choices import Category, LetterState, State
from operations.controls import kind_names
from operations.controls.users import find_user
from operations.kinds import drf
from operations.models import DeadLetter, Operation
from operations.models.canvas_lookups import in_canvas

#: Matches dead letters in every state.
ANY_STATE = "any"
#: Ids as a filter names them, a thousand at most.
IDS = r"^[0-9]{1,18}(, ?[0-9]{1,18}){0,999}$"
LARGEST_ID = 10**18 - 1


class InvalidFilter(ValueError):
    """Some of the values are not valid.

    :param errors: sentences for people, by the name of the value
    """

    def __init__(self, errors: dict[str, list[str]]) -> None:
        super().__init__(" ".join(f"{name}: {' '.join(texts)}" for name, texts in errors.items()))
        self.errors = errors


@dataclass(frozen=True)
class LetterFilter:
    """A dead letter matches when it matches every value. An empty value matches all.

    :param id: primary keys
    :param state: a state, or :data:`ANY_STATE`
    :param owner: the user name of the operation's owner
    :param since: the earliest time of arrival
    :param until: the time of arrival must be before it
    :param text: a part of the message, in any case
    :param group: the signature of a group
    :param canvas: the root id of a chain, group or chord
    """

    id: tuple[int, ...] = ()
    state: str = LetterState.OPEN.value
    category: str = ""
    kind: str = ""
    dependency: str = ""
    owner: str = ""
    since: datetime | None = None
    until: datetime | None = None
    text: str = ""
    group: str = ""
    canvas: str = ""

    def letters(self) -> QuerySet[DeadLetter]:
        """The dead letters that match, in no order."""
        found = DeadLetter.objects.order_by()
        if self.id:
            found = found.filter(pk__in=self.id)
        if self.state != ANY_STATE:
            found = found.filter(state=self.state)
        if self.since is not None:
            found = found.filter(created_at__gte=self.since)
        if self.until is not None:
            found = found.filter(created_at__lt=self.until)
        if self.owner:
            # Looked up before, or PostgreSQL would join all letters with their operations.
            user = find_user(self.owner)
            found = found.filter(operation__owner=user.pk) if user else found.filter(pk=0)
            if self.state == LetterState.OPEN:  # implied, but lets an index skip their other work
                found = found.filter(operation__state=State.DEAD)
        if self.canvas:
            found = found.filter(operation__in=Operation.objects.filter(in_canvas(self.canvas)))
        conditions = {
            "category": self.category,
            "kind": self.kind,
            "dependency": self.dependency,
            "message__icontains": self.text,
            "signature": self.group,
        }
        return found.filter(**{name: value for name, value in conditions.items() if value})

    def as_query(self) -> dict[str, str]:
        """The values that are set, as texts that :func:`parse` reads."""
        default = asdict(LetterFilter())
        return {
            name: _as_text(value) for name, value in asdict(self).items() if value != default[name]
        }


class Instant(forms.DateTimeField):
    """A time in UTC. PostgreSQL knows fewer time zones than Python."""

    widget = forms.TextInput(attrs={"placeholder": "2026-01-31 08:00"})

    def clean(self, value: Any) -> datetime | None:
        """
        :raises forms.ValidationError: it is no time, or one that no calendar has in UTC
        """
        instant = super().clean(value)
        try:
            return None if instant is None else instant.astimezone(UTC)
        except OverflowError:
            raise forms.ValidationError(self.error_messages["invalid"], "invalid") from None


class KindName(forms.CharField):
    """The name of a kind, or of a Celery task."""

    def clean(self, value: Any) -> str:
        return kind_names.resolved(super().clean(value))


class Ids(forms.CharField):
    """Primary keys, separated by commas."""

    def clean(self, value: Any) -> tuple[int, ...]:
        """
        :raises forms.ValidationError: it is no such list
        """
        text = super().clean(value)
        if text and not re.fullmatch(IDS, text):
            raise forms.ValidationError("Enter up to 1000 numbers, separated by commas.")
        return tuple(sorted({int(part) for part in text.split(",") if part}))


_STATES = [*LetterState.choices, (ANY_STATE, "Any")]
_CATEGORIES = [("", "Any"), *((value, value) for value in Category.values)]


class FilterForm(forms.Form):
    """Validates the texts of a filter, and shows them as fields."""

    state = forms.ChoiceField(choices=_STATES, help_text="Only this state; default: open.")
    category = forms.ChoiceField(
        choices=_CATEGORIES, required=False, help_text="Only this category of failure."
    )
    kind = KindName(max_length=100, required=False, help_text="Only this kind.")
    dependency = forms.CharField(
        max_length=100, required=False, help_text="Only failures of this dependency."
    )
    owner = forms.CharField(
        max_length=150, required=False, help_text="Only operations of the user with this name."
    )
    since = Instant(
        required=False, help_text="Arrived at this time or later, e.g. 2026-01-31T08:00Z."
    )
    until = Instant(required=False, help_text="Arrived before this time.")
    text = forms.CharField(
        max_length=200, required=False, help_text="Only messages that contain this text."
    )
    group = forms.CharField(
        max_length=64, required=False, help_text="Only the group with this signature."
    )
    canvas = forms.CharField(
        max_length=255, required=False, help_text="Only the calls with this root id."
    )
    id = Ids(max_length=20_000, required=False, help_text="Only these, separated by commas.")


def parse(values: Mapping[str, str]) -> LetterFilter:
    """Read a filter from texts.

    :raises InvalidFilter: a name is unknown, or a value is empty or invalid. A typo or an unset
        shell variable must not select every dead letter
    """
    if unknown := values.keys() - FilterForm.base_fields.keys():
        text = f"Unknown filter. Choose from: {', '.join(FilterForm.base_fields)}."
        raise InvalidFilter(
            {name: [drf.serializers.ErrorDetail(text, "unknown")] for name in sorted(unknown)}
        )
    if empty := [name for name, value in values.items() if not value.strip()]:
        text = "Enter a value, or leave the filter out."
        raise InvalidFilter({name: [drf.serializers.ErrorDetail(text, "blank")] for name in empty})
    form = FilterForm({"state": LetterState.OPEN, **values})
    if not form.is_valid():
        raise InvalidFilter(
            {
                name: [drf.serializers.ErrorDetail(str(e)) for e in errors]
                for name, errors in form.errors.items()
            }
        )
    return LetterFilter(**form.cleaned_data)


def single_values(query: QueryDict, *, besides: Container[str] = ()) -> dict[str, str]:
    """The parameters of a query string, except those named in ``besides``.

    :raises InvalidFilter: a parameter is repeated, so that one of its values would be ignored
    """
    if repeated := [name for name, values in query.lists() if len(values) > 1]:
        raise InvalidFilter(
            {name: [drf.serializers.ErrorDetail("Use this filter only once.")] for name in repeated}
        )
    return {name: values[0] for name, values in query.lists() if name not in besides}


def _as_text(value: Any) -> str:
    match value:
        case tuple():
            return ",".join(map(str, value))
        case datetime():
            return value.isoformat()
        case _:
            return str(value)
