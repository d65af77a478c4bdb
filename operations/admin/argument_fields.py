"""One form field for each argument of a task's call."""

import json
from typing import Any

from django import forms

from operations.admin.payload_field import PayloadField
from operations.celery.calls import arguments, codec, hiding
from operations.observability.redaction import HIDDEN

#: The field that adds keyword arguments to a task that takes any.
_FURTHER = "**"
_NO_JSON = 'Enter JSON, such as 7, true, null, "text" or ["a", "b"].'


class ArgumentFields:
    def __init__(self, task: Any, payload: dict[str, Any]) -> None:
        self.task, self.payload = task, payload
        self.old = arguments.by_name(task, payload) or {}
        self.declared = {
            {one.VAR_POSITIONAL: f"*{name}", one.VAR_KEYWORD: _FURTHER}.get(one.kind, name): one  # type: ignore[call-overload]
            for name, one in arguments.parameters(task).parameters.items()
        }
        self.fields = {name: self._field(name) for name in {**self.declared, **self.old}}
        # Whoever may edit may see personal data, but has no need for a password on the screen.
        for name, shown in (arguments.by_name(task, hiding.shown(task, (), payload)) or {}).items():
            if shown is HIDDEN:
                self.fields[name].initial = HIDDEN
                self.fields[name].help_text += " It keeps its value unless you replace it."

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
        if is_text and isinstance(value, str) and codec.is_storable(value):
            return forms.CharField(initial=value, strip=False, help_text="Text.", **options)
        text = "JSON."
        if parameter is None and _FURTHER not in self.declared:
            text = "The task has no such parameter. Clear this field to remove the argument."
        elif parameter is None or parameter.default is not parameter.empty:
            text = "JSON. An empty field leaves the argument out."
        shown = json.dumps(value, ensure_ascii=not codec.is_storable(value))
        return _JsonField(initial=shown if name in self.old else "", help_text=text, **options)


class _JsonField(PayloadField):
    """Its initial value is JSON text, so that ``null`` differs from a missing argument."""

    default_error_messages = {"invalid": _NO_JSON}

    def prepare_value(self, value: Any) -> Any:
        return value

    def to_python(self, value: Any) -> Any:
        # A call may hold values that nobody may type, such as NaN.
        return None if value == self.initial else super().to_python(value)


def _reads_as_json(value: Any) -> bool:
    return not isinstance(value, str) or codec.unpacked(value) != value


def _lines(text: str) -> str:
    """Browsers change the line ends of a text area."""
    return text.replace("\r\n", "\n").replace("\r", "\n")
