"""The form field in which an operator types an argument, and its helpers for serializer fields."""

import re
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any

from django import forms

from operations.definitions import drf, encoding
from operations.definitions.pasted_values import PastedValues
from operations.definitions.serializer_fields import MISMATCH
from operations.definitions.value_reader import FROM_TEXT, Reader, refuse_ambiguous
from operations.definitions.value_text import parsed, plain, printed
from operations.observability.redaction import HIDDEN
from operations.observability.stored_text import storable

#: The value of a field that is empty or unchanged.
LEFT_OUT = object()


def read_for(field: Any, text: str, old: Any = None) -> Any:
    """Convert typed text to JSON data for a serializer's field, which validates it later.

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
        readings.reverse()  # try the text first, since 19.90 as a number would lose its last digit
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
    """Return whether a serializer's field can parse the value. ``field=None`` accepts anything."""
    try:
        if field is not None and not (value is None and field.allow_null):
            field.to_internal_value(encoding.plain(value))
    except (drf.ValidationError, forms.ValidationError, RecursionError, *MISMATCH):
        return False
    return True


class ValueField(forms.CharField):
    """The form field for one argument. If empty or unchanged, it cleans to ``LEFT_OUT``.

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
        """Set the initial text, without quotes or a type's name unless the value needs them."""
        self.initial, text = printed(value), plain(value)
        if text.strip() and re.sub("[\n\t]", "", text).isprintable():
            with suppress(forms.ValidationError):
                if isinstance(value, (str, *FROM_TEXT)) and repr(self._read(text)) == repr(value):
                    self.initial = text

    def clean(self, value: Any) -> Any:
        text = super().clean(value)
        if "\n" in text.strip():  # browsers submit line breaks as CRLF
            text = text.replace("\r\n", "\n")
        if storable(text) != text:
            raise forms.ValidationError("Enter valid text.")
        return self._read(text) if text and text != self.initial else LEFT_OUT


def help_for(field: Any) -> str:
    """Return the help text for a field of a serializer."""
    hint = getattr(getattr(field, "annotation", None), "hint", Any)
    text = str(field.help_text or "") or (Reader(hint).help_text if Reader(hint).types else "")
    if isinstance(field, drf.serializers.ChoiceField):
        # List the choices here instead of in a <select>, because a stored payload may hold another
        # value.
        return f"{text} One of: {', '.join(map(str, field.choices))}."
    return text


def with_type(value: Any, field: Any = None) -> str:
    """Return a text such as ``7 (int)``. With ``field``, show the type after validation."""
    received = value
    if field and value not in (None, HIDDEN):
        with suppress(drf.ValidationError, forms.ValidationError, *MISMATCH):
            received = field.to_internal_value(value)
    if type(received) in FROM_TEXT or value in (None, HIDDEN):
        return printed(received)  # the printed form already has the type, as in Decimal("1")
    return f"{printed(value)} ({type(received).__name__})"
