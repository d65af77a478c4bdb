"""One form field for each argument of a task's call."""

import json
from typing import Any

from django import forms

from operations.admin.payload_field import PayloadField
from operations.celery.calls import arguments, codec
from operations.celery.tasks.declaration import kind_name
from operations.kinds import registry
from operations.kinds.hidden import Filter, restored
from operations.observability.redaction import HIDDEN

#: The field that adds keyword arguments to a task that takes any.
_FURTHER = "**"
KEEPS_HIDDEN = f"{HIDDEN} keeps its value unless you replace it."
_NO_JSON = 'Enter JSON, such as 7, true, null, "text" or ["a", "b"].'


class ArgumentFields:
    def __init__(self, task: Any, payload: dict[str, Any]) -> None:
        self.task, self.payload = task, payload
        self.old = arguments.by_name(task, payload) or {}
        self.shown = shown_arguments(task, payload)
        self.declared = {
            {one.VAR_POSITIONAL: f"*{name}", one.VAR_KEYWORD: _FURTHER}.get(one.kind, name): one  # type: ignore[call-overload]
            for name, one in arguments.parameters(task).parameters.items()
        }
        self.fields = {name: self._field(name) for name in {**self.declared, **self.old}}
        for name, shown in self.shown.items():
            if HIDDEN in repr(shown):
                self.fields[name].help_text += f" {KEEPS_HIDDEN}"

    def new_payload(self, form: forms.Form) -> dict[str, Any]:
        """:raises TypeError: what was typed does not fit the task"""
        named = {}
        for name, field in self.fields.items():
            typed = _lines(form.data.get(name, ""))
            if name in self.old and typed == _lines(field.initial):
                named[name] = self.old[name]
            elif not isinstance(field, _JsonField):
                if typed or name in self.old:
                    named[name] = typed
            elif typed.strip():
                named[name] = form.cleaned_data[name]
            if name in self.old and named.get(name, self.old[name]) is not self.old[name]:
                named[name] = restored(named[name], self.shown[name], self.old[name])
        if not isinstance(further := named.pop(_FURTHER, {}), dict):
            raise TypeError("further keyword arguments must be a JSON object.")
        return arguments.replaced(self.task, self.payload, named | further)

    def _field(self, name: str) -> forms.Field:
        expected, value = arguments.type_of(self.task, name), self.old.get(name, "")
        parameter = self.declared.get(name)
        # Without an annotation, "7" may be the very mistake that the operator wants to correct.
        is_text = expected is str or (
            expected is None and parameter and name in self.old and not _reads_as_json(value)
        )
        options: dict[str, Any] = {
            "label": "Further keyword arguments" if name == _FURTHER else name,
            "required": False,
            "widget": forms.Textarea(attrs={"rows": 1, "class": "vLargeTextField"}),
        }
        shown = self.shown.get(name, "")
        if is_text and isinstance(value, str) and codec.is_storable(value):
            return forms.CharField(initial=shown, strip=False, help_text="Text.", **options)
        text = "JSON."
        if parameter is None and _FURTHER not in self.declared:
            text = "The task has no such parameter. Clear this field to remove the argument."
        elif parameter is None or parameter.default is not parameter.empty:
            text = "JSON. An empty field leaves the argument out."
        if shown != HIDDEN:
            shown = json.dumps(shown, ensure_ascii=not codec.is_storable(shown))
        return _JsonField(initial=shown if name in self.old else "", help_text=text, **options)


class _JsonField(PayloadField):
    """Its initial value is JSON text, so that ``null`` differs from a missing argument."""

    default_error_messages = {"invalid": _NO_JSON}

    def prepare_value(self, value: Any) -> Any:
        return value

    def to_python(self, value: Any) -> Any:
        # A call may hold values that nobody may type, such as NaN.
        return None if value == self.initial else super().to_python(value)


def shown_arguments(task: Any, payload: dict[str, Any]) -> dict[str, Any]:
    """Each argument by name, without its secrets."""
    named = arguments.by_name(task, payload) or {}
    hidden = Filter(registry.find(kind_name(task.name)), payload)
    shown = arguments.by_name(task, hidden.payload(personal=True)) or {}
    return {name: shown.get(name, HIDDEN) for name in named}


def _reads_as_json(value: Any) -> bool:
    return not isinstance(value, str) or codec.unpacked(value) != value


def _lines(text: str) -> str:
    """Browsers change the line ends of a text area."""
    return text.replace("\r\n", "\n").replace("\r", "\n")
