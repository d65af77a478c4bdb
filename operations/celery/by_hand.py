"""A new call of a task, or a new operation, whose arguments an operator has typed.

The admin and ``manage.py sekali_tasks run`` use the same form, with a field for each argument.
"""

import inspect
import json
import uuid
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NoReturn

from django import forms
from django.db import transaction
from django.utils.crypto import salted_hmac

from operations.celery.calls import arguments
from operations.celery.tasks import declaration, selection
from operations.controls import audit, kind_names
from operations.controls.audit import Author
from operations.controls.users import find_user
from operations.errors import NotAccepting
from operations.kinds import Kind, drf, payload, registry
from operations.kinds.serializer_fields import MISMATCH, fields_of, shape_of
from operations.models import AuditEntry
from operations.observability.redaction import is_secret
from operations.observability.stored_text import storable
from operations.submission import Submission
from sekali.task_ids import operation_id_of

#: Begins the name of an argument's field, since an argument may be called ``reason``.
PREFIX = "argument-"
ACTION = "operation.start"

#: The fields for annotations whose values Celery's JSON keeps, by the name of the type.
_TYPED: dict[str, type[forms.Field]] = {
    "Decimal": forms.DecimalField,
    "UUID": forms.UUIDField,
    "date": forms.DateField,
    "datetime": forms.DateTimeField,
}
_EXAMPLES = {
    int: "A whole number",
    float: "A number",
    bool: "true or false",
    list: 'A list in JSON, such as [1, "a"]',
    dict: 'An object in JSON, such as {"a": 1}',
}
_ANYTHING = 'Text or JSON: 7 is a number, and "7" is a string'


def runnable_kinds() -> Iterator[Kind]:
    """The kinds that an operator may call. A task must be durable, so that a key can be stored."""
    for kind in registry.kinds():
        task = declaration.tasks.get(kind.name)
        if kind.alias_of or kind.is_follow_up or kind_names.is_built_in(kind.name):
            continue
        if task is None or (
            selection.is_durable(task) and kind.name == declaration.kind_name(task.name)
        ):
            yield kind


class _Text(forms.CharField):
    """An argument as it was typed."""

    def __init__(self, **options: Any) -> None:
        widget = forms.Textarea(attrs={"rows": 1})
        super().__init__(strip=False, widget=widget, **options)

    def clean(self, value: Any) -> Any:
        text = super().clean(value).replace("\r\n", "\n")  # browsers change the line ends
        if storable(text) != text:
            raise forms.ValidationError("Enter valid text.")
        return text


class _Json(_Text):
    """JSON of one type. Without a type, what is not JSON is text."""

    def __init__(self, expected: Any = None, *, or_none: bool = False, **options: Any) -> None:
        super().__init__(**options)
        self.expected, self.or_none = expected, or_none

    def clean(self, value: Any) -> Any:
        read = _json_or_text(super().clean(value))
        is_none = read is None and self.or_none
        if value and self.expected and not (is_none or arguments.fits(self.expected, read)):
            text = _EXAMPLES[self.expected]
            raise forms.ValidationError(f"Enter {text[0].lower()}{text[1:]}.")
        return read


def _json_or_text(text: str) -> Any:
    def refuse(_constant: str) -> NoReturn:
        raise ValueError

    try:
        return json.loads(text, parse_constant=refuse)
    except (ValueError, RecursionError):
        return text


class CallForm(forms.Form):
    """The arguments of one kind. An empty field leaves its argument out."""

    def __init__(self, kind: Kind, data: Mapping[str, Any] | None = None) -> None:
        super().__init__(data, use_required_attribute=False)
        self.kind = kind
        self.task: Any = declaration.tasks.get(kind.name)
        fields = self._of_task() if self.task else self._of_operation()
        self.fields = {PREFIX + name: field for name, field in fields}
        if not self.task:
            text = "A username, if the operation needs an owner."
            self.fields["owner"] = forms.CharField(required=False, max_length=255, help_text=text)

    def _of_task(self) -> Iterator[tuple[str, forms.Field]]:
        for name, parameter in arguments.parameters(self.task).parameters.items():
            default, annotation = parameter.default, parameter.annotation
            many = {parameter.VAR_POSITIONAL: list, parameter.VAR_KEYWORD: dict}.get(parameter.kind)  # type: ignore[call-overload]
            expected = many or arguments.type_of(self.task, name)
            is_required = default is parameter.empty and not many
            options: dict[str, Any] = {"label": name, "required": is_required}
            type_name = str(getattr(annotation, "__name__", annotation)).rpartition(".")[2]
            field: forms.Field
            if expected is str:
                field = _Text(help_text="Text.", **options)
            elif type_name in _TYPED and not many:
                field = _TYPED[type_name](help_text=f"A {type_name}.", **options)
            else:
                text = f"{_EXAMPLES.get(expected, _ANYTHING)}."
                field = _Json(expected, or_none=default is None, help_text=text, **options)
            if not field.required:
                is_shown = type(default) in (int, float, bool, str) and not is_secret(name, default)
                is_shown = is_shown and name not in self.kind.personal
                field.help_text += f" Default: {default!r}." if is_shown else " Optional."
            yield name, field

    def _of_operation(self) -> Iterator[tuple[str, forms.Field]]:
        for name, field in fields_of(shape_of(self.kind.serializer)).items():
            if not isinstance(field, drf.serializers.HiddenField):
                text = (
                    f"{field.help_text or 'Text or JSON.'}{'' if field.required else ' Optional.'}"
                )
                yield name, _Text(label=name, required=field.required, help_text=text)

    def clean_owner(self) -> Any:
        if not (name := self.cleaned_data["owner"]):
            return None
        if (user := find_user(name)) is None:
            raise forms.ValidationError("There is no such user.")
        return user.pk

    def start(self, author: Author, reason: str, token: uuid.UUID) -> uuid.UUID | None:
        """Make the call, and return the id of its operation. None: the form now has an error.

        :param token: the same token with the same arguments makes one call
        """
        given = {
            name.removeprefix(PREFIX): self.cleaned_data[name]
            for name in self.fields
            if name.startswith(PREFIX) and self.data.get(name)
        }
        key = f"by-hand:{self._digest(token, given)}"
        try:
            with transaction.atomic():
                id = self._call(given, key) if self.task else self._submit(given, key)
                subject = f"operation:{id}"
                if not AuditEntry.objects.filter(action=ACTION, subject=subject).exists():
                    audit.record(author, ACTION, subject, reason=reason)
                return id
        except NotAccepting as error:
            self.add_error(None, str(error))
        except forms.ValidationError as error:
            self.add_error(None, error)
        return None

    def _call(self, given: dict[str, Any], key: str) -> uuid.UUID:
        args, kwargs = _as_call(arguments.parameters(self.task), given)
        try:
            result = self.task.apply_async(args, kwargs, key=key)
        except (TypeError, ValueError) as error:
            raise forms.ValidationError(f"The task refuses these arguments: {error}") from error
        if (id := operation_id_of(str(result.id))) is None:
            raise forms.ValidationError("The task's own apply_async() has stored no call.")
        return id

    def _submit(self, given: dict[str, str], key: str) -> uuid.UUID:
        fields = fields_of(shape_of(self.kind.serializer))
        data = {name: _read_for(fields[name], text) for name, text in given.items()}
        owner = self.cleaned_data["owner"]
        submission = Submission(self.kind, owner=owner, key=key, has_quota=False)
        try:
            payload.check_size(self.kind, data)
            accepted = submission.accept(lambda: submission.validate(data))
        except drf.ValidationError as error:
            raise forms.ValidationError(self._by_field(error.detail)) from error
        except ValueError as error:
            raise forms.ValidationError(str(error)) from error
        id: uuid.UUID = accepted.operation["id"]
        return id

    def _by_field(self, detail: Any) -> dict[str, list[str]]:
        errors: dict[str, list[str]] = {}
        for name, texts in (detail if isinstance(detail, dict) else {"": detail}).items():
            field = PREFIX + name if PREFIX + name in self.fields else "__all__"
            for text in texts if isinstance(texts, list) else [texts]:
                errors.setdefault(field, []).append(
                    text if isinstance(text, str) else json.dumps(text)
                )
        return errors

    def _digest(self, token: uuid.UUID, given: dict[str, Any]) -> str:
        """Return a salted hash of the token and the input, for the call's key.

        The key is shown, so nobody must be able to test a guess of a hidden value against it.
        """
        typed = repr((token, given, self.cleaned_data.get("owner")))
        return salted_hmac("sekali.by_hand", typed).hexdigest()


def _as_call(signature: inspect.Signature, given: dict[str, Any]) -> tuple[list[Any], Any]:
    """Pass arguments by name, unless the task takes some only by position."""
    kinds = {name: each.kind for name, each in signature.parameters.items()}
    bound = signature.bind_partial()
    bound.arguments.update(given)
    if any(kinds[name] in _BY_POSITION for name in given):
        for name, each in signature.parameters.items():
            if each.kind < each.VAR_POSITIONAL:
                bound.arguments.setdefault(name, each.default)
        return list(bound.args), bound.kwargs
    further = [given[name] for name in given if kinds[name] == inspect.Parameter.VAR_KEYWORD]
    named = {name: given[name] for name in given if kinds[name] != inspect.Parameter.VAR_KEYWORD}
    return [], dict(*further) | named


_BY_POSITION = inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.VAR_POSITIONAL


def _read_for(field: Any, text: str) -> Any:
    """The text itself if the serializer's field takes it, and otherwise what it means as JSON."""
    annotation = getattr(field, "annotation", None)
    takes_all = isinstance(field, drf.serializers.JSONField) or (
        annotation is not None and annotation.hint is Any
    )
    if not takes_all:
        with suppress(drf.ValidationError, *MISMATCH):
            field.to_internal_value(text)
            return text
    return _json_or_text(text)
