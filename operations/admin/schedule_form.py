"""The form of a stored schedule."""

import json
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

from django import forms
from django.utils.text import capfirst

from operations.admin.late_form import LateForm
from operations.admin.payload_field import PayloadField
from operations.admin.plain_number import WholeNumber
from operations.admin.reason_field import ReasonField
from operations.calling.middleware import chain
from operations.calling.schedules import stored
from operations.calling.submission import Submission, check_scope
from operations.celery.calls import arguments as task_arguments
from operations.celery.calls import codec
from operations.celery.tasks import declaration
from operations.definitions import Kind, drf, payload, registry
from operations.definitions.cron import ambiguity
from operations.definitions.hidden import Filter, restored
from operations.definitions.serializer_fields import MISMATCH, fields_of, shape_of
from operations.definitions.timetable import Timetable, timetable_problems
from operations.errors import BadPayload, NotReady
from operations.formats.stored_call import StoredCall
from operations.models import StoredSchedule
from operations.observability.durations import local
from operations.operators.controls.interval_field import IntervalField
from operations.operators.controls.users import find_user
from operations.store.controls import kind_names

PREVIEWED = 5


def values_of(row: StoredSchedule) -> dict[str, Any]:
    """Return the form's initial values for a schedule, with secret arguments hidden."""
    values = {name: getattr(row, name) for name in ("name", "kind", "cron", "every", "overlap")}
    return values | {
        "timezone": row.timezone if row.cron else "",
        "arguments": _named(row, Filter.of(row).payload(personal=True)),
        "owner": row.owner.get_username() if row.owner else "",
        "scope": row.scope,
        "priority": row.priority,
    }


def _named(row: StoredSchedule, payload: dict[str, Any]) -> Any:
    task = declaration.tasks.get(row.kind)
    return task_arguments.by_name(task, payload) if task else payload


def _errors_by_field(detail: Any, kind: Kind, *path: str) -> Iterator[tuple[str, str]]:
    """Yield a serializer's errors as (field of the form, text)."""
    if isinstance(detail, dict | list):
        for key, inner in detail.items() if isinstance(detail, dict) else enumerate(detail):
            is_named = key != "non_field_errors" and not isinstance(inner, str)
            yield from _errors_by_field(inner, kind, *path, *[str(key)] * is_named)
    elif path == ("owner",) and "owner" not in fields_of(shape_of(kind.serializer)):
        yield "owner", detail
    else:
        yield "arguments", f"Argument {'.'.join(path)}: {detail}" if path else detail


class ScheduleForm(LateForm, forms.Form):
    name = forms.CharField(max_length=stored.MAX_NAME_LENGTH)
    kind = forms.ChoiceField(label="Task")
    cron = forms.CharField(
        required=False,
        help_text="Minute, hour, day of the month, month and day of the week: 0 9 * * MON",
    )
    timezone = forms.CharField(
        label="Time zone",
        required=False,
        max_length=100,
        help_text="For the cron expression, such as Asia/Jakarta. Default: the project's.",
    )
    every = IntervalField(required=False)
    arguments = PayloadField(
        initial=dict,
        required=False,
        widget=forms.Textarea(attrs={"rows": 3}),
        help_text='A JSON object with the arguments by name, such as {"tenant_id": 7}.',
    )
    owner = forms.CharField(required=False, max_length=255, help_text="A username.")
    scope = forms.CharField(required=False, max_length=255, strip=False)
    priority = WholeNumber(min_value=-(2**15), max_value=2**15 - 1, initial=0)
    overlap = forms.ChoiceField(
        required=False,
        choices=[("", "As the task declares"), ("allow", "Allow"), ("skip", "Skip")],
        help_text="What happens if the schedule is due while its last call has not ended.",
    )
    reason = ReasonField()

    def __init__(self, data: Any, row: StoredSchedule | None) -> None:
        initial = values_of(row) if row else {}
        self.row = row
        #: The existing schedule whose name a new one asks for.
        self.namesake: StoredSchedule | None = None
        self.compared = [name for name in initial if name != "name"]  # type: ignore[misc]
        super().__init__(data, initial=initial, use_required_attribute=False)
        self.fields["name"].disabled = row is not None
        self.fields["reason"].required = not (data and "preview" in data)
        names = {kind.name for kind in registry.kinds() if not (kind.alias_of or kind.is_follow_up)}
        choices = kind_names.choices(names, row.kind if row else "")
        self.fields["kind"].choices = choices  # type: ignore[attr-defined]

    def clean(self) -> dict[str, Any]:
        values = super().clean()
        if self.errors.keys() - {"reason"}:
            return values
        options = (values[name] for name in ("name", "every", "cron", "timezone", "overlap"))
        errors = list(stored.problems(*options))
        is_new = self.row is None or values["cron"] != self.row.cron
        if is_new and not errors and (doubt := ambiguity(values["cron"])):
            errors.append(("cron", doubt))
        if self.row is None:
            self.namesake = StoredSchedule.objects.filter(name=values["name"]).first()
        if self.namesake:
            errors.append(("name", "A schedule with this name already exists."))
        owner = find_user(values["owner"]) if values["owner"] else None
        if values["owner"] and owner is None:
            errors.append(("owner", "There is no such user."))
        try:
            check_scope(values["scope"])
        except ValueError as error:
            errors.append(("scope", str(error)))
        if values["kind"] not in {kind.name for kind in registry.kinds()}:
            errors.append(("kind", "This version of the code does not define this task."))
        if not errors:
            errors = self._read_arguments(values, owner.pk if owner else None)
        hidden = Filter.of(self.row)
        for name, text in errors:
            is_about_input = name == "arguments"
            self.add_error(name, capfirst(hidden.without_values(text) if is_about_input else text))
        return values

    def _read_arguments(self, values: dict[str, Any], owner: Any) -> list[tuple[str, str]]:
        """Validate the arguments and build ``self.submission``. Return errors as (field, text)."""
        kind = registry.get(values["kind"])
        self.submission = submission = Submission(
            kind, owner=owner, scope=values["scope"], priority=values["priority"]
        )
        if self.row:  # an edited schedule keeps its creator's context, not the operator's
            submission.scope = values["scope"]
            submission.captured = json.dumps(self.row.captured) if self.row.captured else None
        arguments = {} if values["arguments"] is None else values["arguments"]
        if not isinstance(arguments, dict):
            return [("arguments", "Enter a JSON object.")]
        try:
            arguments = self._with_secrets(kind, arguments)
        except TypeError as error:
            return [("arguments", str(error))]
        if task := declaration.tasks.get(kind.name):
            try:
                arguments = self._call_of(task, kind, arguments)
            except (TypeError, BadPayload) as error:
                return [("arguments", f"The arguments do not fit the task: {error}")]
        if unknown := arguments.keys() - fields_of(shape_of(kind.serializer)).keys():
            return [("arguments", f"There is no argument {min(unknown)!r}.")]
        try:
            payload.check_size(kind, arguments)
            submission.input = self._validate(submission.kind, owner, arguments)
        except drf.ValidationError as error:
            return list(_errors_by_field(error.detail, kind))
        except NotReady as error:
            return [("arguments", error.why)]
        except (BadPayload, ValueError, *MISMATCH) as error:
            return [("arguments", f"The arguments cannot be validated: {error}")]
        return []

    def _with_secrets(self, kind: Kind, typed: dict[str, Any]) -> Any:
        """Replace the placeholders of hidden arguments with their stored values.

        Restore nothing if another task or operation was chosen, since it might reveal the values.
        """
        if self.row and self.row.kind in (kind.name, *kind.aliases):
            return restored(typed, self.initial["arguments"], _named(self.row, self.row.payload))
        return restored(typed, None, None)

    def _call_of(self, task: Any, kind: Kind, named: dict[str, Any]) -> dict[str, Any]:
        """Build a Celery call's payload from arguments by name."""
        old = StoredCall.payload_of([], {}, {"task": task.name, "delivery_info": {}})
        if not codec.is_json(task.serializer):
            StoredCall(old).note(format=list(codec.format_of("json")))
        if self.row and self.row.kind == kind.name:
            old = self.row.payload
        new = task_arguments.replaced(task, old, named)
        if problem := StoredCall(old).problem_with_edit(new):
            raise TypeError(problem)
        return kind.task.edited(new) if kind.task else new

    def _validate(self, kind: Kind, owner: Any, arguments: dict[str, Any]) -> payload.Input:
        # Unchanged secrets come from the stored input, unless the task or the owner has changed.
        before = StoredSchedule(owner_id=owner, payload={}, payload_revision=kind.payload_revision)
        around: Any = nullcontext()
        if row := self.row:
            if row.kind in (kind.name, *kind.aliases) and row.owner_id == owner:
                before = row
            around = chain.around_stored(SimpleNamespace(**vars(row), resource=""))
        with around:
            return payload.revalidate(kind, before, arguments)

    def timetable(self) -> Timetable | None:
        """Return the timetable in the form's fields, or None if it is missing or invalid."""
        values = getattr(self, "cleaned_data", self.initial)
        if not values.keys() >= {"every", "cron", "timezone"}:
            return None
        options = values["every"], values["cron"], values["timezone"]
        if not any(options[:2]) or any(timetable_problems(*options)):
            return None
        return Timetable.of(*options)

    def next_runs(self) -> list[str]:
        is_paused = self.row and self.row.paused and not self.is_bound
        if is_paused or "cron" in self.errors or (timetable := self.timetable()) is None:
            return []
        tick, previous, runs = datetime.now(UTC), None, []
        if self.row and stored.timetable_of(self.row) == timetable:
            previous = self.row.next_at.astimezone(UTC)
        for _ in range(PREVIEWED):
            tick = previous = timetable.next_after(tick, previous)
            # Show the time in the cron expression's zone, and also in the page's if that differs.
            own = tick.astimezone(ZoneInfo(timetable.timezone)) if timetable.cron else local(tick)
            texts = dict.fromkeys(f"{at:%a %Y-%m-%d %H:%M:%S %Z}" for at in (own, local(tick)))
            runs.append(" = ".join(texts))
        return runs
