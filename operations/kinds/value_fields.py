"""The form field for a typed argument, and what it needs to know of an operation's serializer."""

import re
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any

from django import forms

from operations.kinds import drf, encoding
from operations.kinds.pasted_values import PastedValues
from operations.kinds.serializer_fields import MISMATCH
from operations.kinds.value_reader import FROM_TEXT, Reader, refuse_ambiguous
from operations.kinds.value_text import parsed, plain, printed
from operations.observability.redaction import HIDDEN
from operations.observability.stored_text import storable

#: The value of a field that is empty or unchanged.
LEFT_OUT = object()


def read_for(field: Any, text: str, old: Any = None) -> Any:
    """Return the JSON data for a field of an operation's serializer, which has the last word.

    :param old: the value that is being edited
    :raises forms.ValidationError: the text is ambiguous, or JSON cannot hold the value
    """
    serializers, value = drf.serializers, parsed(text)
    hint = getattr(getattr(field, "annotation", None), "hint", None)
    readings = [value, text]
    if hint is Any or field is None or isinstance(field, serializers.JSONField):
        reader = Reader.like(getattr(field, "default", None))
        readings = [value := reader.or_like(old).read(text)]
    elif value is None and field.allow_null:
        return None
    elif hint and Decimal in Reader(hint).types.get(type(value), ()):
        readings.insert(0, parsed(text, as_digits=True))  # floats would round the items
    elif not isinstance(value, (str, *FROM_TEXT)) and (
        isinstance(field, serializers.CharField | serializers.DecimalField | serializers.UUIDField)
        or (hint and type(value) not in Reader(hint).types and type(value) in (int, float))
    ):
        readings.reverse()  # as a number, 19.90 would lose a digit
    if value is text and isinstance(field, serializers.DateField | serializers.DateTimeField):
        refuse_ambiguous(text)
    for reading in readings if field else ():
        if accepts(field, reading):
            return encoding.plain(reading)
    if value is text:
        refuse_ambiguous(text)
    try:
        return encoding.plain(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise forms.ValidationError(f"This value cannot be stored: {error}") from error


def accepts(field: Any, value: Any) -> bool:
    """Whether a value has the type of this field of a serializer. Without a field, any has."""
    try:
        if field is not None and not (value is None and field.allow_null):
            field.to_internal_value(encoding.plain(value))
    except (drf.ValidationError, forms.ValidationError, RecursionError, *MISMATCH):
        return False
    return True


class ValueField(forms.CharField):
    """The field of one argument. If it is empty or unchanged, it reads nothing.

    :param of_serializer: the field of an operation's serializer that gets the value
    :param warn: takes the warnings of a command, which cannot ask what a text means
    """

    widget = forms.Textarea(attrs={"rows": 1, "class": "vLargeTextField"})

    def __init__(
        self,
        read: Callable[[str], Any],
        *,
        of_serializer: Any = None,
        warn: Callable[[str], None] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(strip=False, initial="", **options)
        self._read = PastedValues(read, partial(accepts, of_serializer), warn).read

    def show(self, value: Any) -> None:
        """Fill in a value, without quotes or a type where it means the same without them."""
        self.initial, text = printed(value), plain(value)
        if text.strip() and re.sub("[\n\t]", "", text).isprintable():
            with suppress(forms.ValidationError):
                if isinstance(value, (str, *FROM_TEXT)) and repr(self._read(text)) == repr(value):
                    self.initial = text

    def clean(self, value: Any) -> Any:
        text = super().clean(value)
        if "\n" in text.strip():  # browsers change the line ends inside a text
            text = text.replace("\r\n", "\n")
        if storable(text) != text:
            raise forms.ValidationError("Enter valid text.")
        return self._read(text) if text and text != self.initial else LEFT_OUT


def help_for(field: Any) -> str:
    """The help text for a field of a serializer."""
    hint = getattr(getattr(field, "annotation", None), "hint", Any)
    text = str(field.help_text or "") or (Reader(hint).help_text if Reader(hint).types else "")
    if isinstance(field, drf.serializers.ChoiceField):
        # No list to choose from: a payload may hold a value that is none of these.
        return f"{text} One of: {', '.join(map(str, field.choices))}."
    return text


def with_type(value: Any, field: Any = None) -> str:
    """Write a value and its type. With a serializer's field, that is the type after validation."""
    received = value
    if field and value not in (None, HIDDEN):
        with suppress(drf.ValidationError, forms.ValidationError, *MISMATCH):
            received = field.to_internal_value(value)
    if type(received) in FROM_TEXT or value == HIDDEN:
        return printed(received)  # which names the type
    return f"{printed(value)} ({type(received).__name__})"
