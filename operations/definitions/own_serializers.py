"""Serializers for handlers that declare none. Import this module lazily, since it loads DRF."""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from rest_framework import serializers
from rest_framework.fields import empty

from operations.definitions import encoding

_NUMBER = re.compile(r"-?[0-9]{1,100}(\.[0-9]{1,100})?")


class ParameterField(serializers.Field):  # type: ignore[type-arg]
    """A parameter as a serializer field, for REST requests and edited payloads."""

    def __init__(self, annotation: Any, **options: Any) -> None:
        super().__init__(**options)
        self.annotation = annotation
        #: If set, this value from an earlier validation is returned instead of parsing the input.
        self.kept: Any = empty

    def validate_empty_values(self, data: Any) -> tuple[bool, Any]:
        # Pass None on to ``to_internal_value()``, so that the annotation decides whether it is
        # valid.
        return (False, None) if data is None else super().validate_empty_values(data)

    def to_internal_value(self, data: Any) -> Any:
        if self.kept is not empty:
            return self.kept
        try:
            sent = encoding.plain(data)
            if sent != data:  # submit() has passed Python objects, so try to keep them
                with suppress(TypeError, ValueError):
                    encoding.encode(data)
                    return self.annotation.accept(data)
            return self.annotation.parse(sent)
        except (TypeError, ValueError) as error:
            raise serializers.ValidationError(str(error)) from error

    def from_url(self, value: Any) -> Any:
        """Return a URL parameter as JSON data. Digits are a number unless the type takes text."""
        if (
            type(value) is str
            and (number := _NUMBER.fullmatch(value))
            and self.annotation.may_be_number
        ):
            try:
                self.annotation.parse(value)
            except TypeError, ValueError:
                return float(value) if number[1] else int(value)
        return value

    def to_representation(self, value: Any) -> Any:
        return encoding.plain(value)


def for_parameters(
    name: str, annotations: Mapping[str, Any], defaults: Mapping[str, Any]
) -> type[serializers.Serializer[Any]]:
    """Return a serializer class with a field for each parameter of a ``Signature``."""

    def field_for(parameter: str) -> ParameterField:
        annotation = annotations[parameter]
        with suppress(KeyError, TypeError, ValueError):
            encoding.plain(defaults[parameter])
            return ParameterField(annotation, default=defaults[parameter])
        # If a default has no JSON form, such as a function, make the field optional. Python then
        # applies the default when the handler is called.
        return ParameterField(annotation, required=parameter not in defaults)

    def get_fields(_self: Any) -> dict[str, Any]:
        return {parameter: field_for(parameter) for parameter in annotations}

    title = "".join(filter(str.isalnum, name.title()))
    return type(title, (serializers.Serializer,), {"get_fields": get_fields})


class CompensationPayload(serializers.Serializer[Any]):
    """``operation`` is the id of the dead operation whose effects to undo.

    ``done_by_hand`` is set when a person has undone the effects outside the database, and names
    the proof. Then the compensation must undo only what is inside.
    """

    operation = serializers.UUIDField()
    done_by_hand = serializers.CharField(max_length=500, default="", allow_blank=True)
