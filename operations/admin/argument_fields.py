"""Form fields for editing the arguments of a dead call, one field for each argument."""

from collections.abc import Callable
from functools import partial
from typing import Any

from django import forms

from operations.celery.calls import arguments
from operations.celery.tasks import declaration
from operations.definitions import Payload, drf, registry
from operations.definitions.hidden import Filter, restored
from operations.definitions.serializer_fields import fields_of, shape_of
from operations.definitions.value_fields import LEFT_OUT, ValueField, help_for, read_for, with_type
from operations.definitions.value_text import loaded
from operations.models import Operation
from operations.observability.redaction import HIDDEN

#: The name of the extra form field in which an operator adds to a task's ``**kwargs``.
_FURTHER = "**"


class ArgumentFields:
    def __init__(self, operation: Operation) -> None:
        self.operation, self.task = operation, declaration.tasks.get(operation.kind)
        self.old, self.shown = self._named(operation.payload), self._shown(operation.payload)
        self.fields: dict[str, ValueField] = {}
        #: The names of the arguments that become ``""`` when the operator empties their field.
        self._texts: set[str] = set()
        self._of_serializer: dict[str, Any] = {}
        if self.task:
            self._add_of_task()
        elif kind := registry.find(operation.kind):
            self._of_serializer = fields_of(shape_of(kind.serializer))
            self._add_of_operation()

    def _named(self, payload: Payload) -> Payload:
        return (arguments.by_name(self.task, payload) or {}) if self.task else payload

    def _shown(self, payload: Payload) -> Payload:
        """Return the arguments by name, with secrets hidden but personal values visible."""
        shown = self._named(Filter.of(self.operation, payload).payload(personal=True))
        return {name: shown.get(name, HIDDEN) for name in self._named(payload)}

    def _add_of_task(self) -> None:
        declared = {
            {one.VAR_POSITIONAL: f"*{name}", one.VAR_KEYWORD: _FURTHER}.get(one.kind, name): one  # type: ignore[call-overload]
            for name, one in arguments.parameters(self.task).parameters.items()
        }
        for name in {**declared, **self.old}:
            reader = arguments.reader(self.task, name).or_like(loaded(self.old.get(name)))
            text = reader.help_text
            if name not in declared and _FURTHER not in declared:
                text = "The task has no such parameter. Clear this field to remove the argument."
            elif name in declared and name in self.old and str in reader.types:
                self._texts.add(name)
            elif name not in declared or declared[name].default is not declared[name].empty:
                text += " An empty field leaves the argument out."
            self._add(name, reader.read, text)

    def _add_of_operation(self) -> None:
        for name, field in self._of_serializer.items():
            if isinstance(field, drf.serializers.CharField | drf.serializers.ChoiceField):
                self._texts |= {name} & self.old.keys()
            if not isinstance(field, drf.serializers.HiddenField):
                self._add(name, partial(read_for, field, old=self.old.get(name)), help_for(field))

    def _add(self, name: str, read: Callable[[str], Any], text: str) -> None:
        label = "Further keyword arguments" if name == _FURTHER else name
        if HIDDEN in repr(self.shown.get(name)):
            text += f" {HIDDEN} keeps its value unless you replace it."
        self.fields[name] = ValueField(
            read,
            of_serializer=self._of_serializer.get(name),
            label=label,
            required=False,
            help_text=text,
        )
        if name in self.shown:
            self.fields[name].show(loaded(self.shown[name]))

    def new_payload(self, form: forms.Form) -> Payload:
        """Return the call's payload with the values of the validated form.

        :raises TypeError: the typed arguments do not fit the task
        """
        named, payload = {}, self.operation.payload
        for name in self.fields:
            if (value := form.cleaned_data[name]) is not LEFT_OUT:
                data = arguments.as_stored(self.task, payload, value) if self.task else value
                named[name] = restored(data, self.shown.get(name), self.old.get(name))
            elif form.data.get(name):
                named[name] = self.old[name]
            elif name in self._texts:
                named[name] = None if self.old[name] is None else ""
        if not self.task:
            return named
        further = named.pop(_FURTHER, {})
        return arguments.replaced(self.task, payload, named | further)

    def differences(self, payload: Payload) -> list[tuple[str, str, str]]:
        """Return the name, old value and new value of each argument that ``payload`` changes."""
        new, shown = self._named(payload), self._shown(payload)

        def text(name: str, values: Payload) -> str:
            field = self._of_serializer.get(name)
            return with_type(loaded(values[name]), field) if name in values else "(left out)"

        return [
            (name, text(name, self.shown), text(name, shown))
            for name in {**self.old, **new}
            if repr(self.old.get(name, LEFT_OUT)) != repr(new.get(name, LEFT_OUT))
        ]
