"""Inspects the fields of a DRF serializer, and the JSON data that belongs to them."""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from django.core.exceptions import AppRegistryNotReady, ObjectDoesNotExist
from django.db import ProgrammingError

from operations.definitions import drf
from operations.definitions.encoding import plain

#: The errors that a field raises for an unexpected value, or without a request in its context.
MISMATCH = (AttributeError, LookupError, TypeError, ValueError, ArithmeticError, AssertionError)


@cache
def shape_of(cls: type[drf.serializers.Serializer[Any]]) -> drf.serializers.Serializer[Any]:
    """Return a shared serializer instance for reading its fields. Never validate with it."""
    try:
        shape = cls()
        len(shape.fields)
    except LookupError, AttributeError, TypeError, AppRegistryNotReady, ProgrammingError:
        # The serializer builds its fields from the request, or from a table that ``migrate`` has
        # yet to create. Build a stand-in from ``Meta.fields`` and the declared fields.
        shape = drf.serializers.Serializer()
        listed = getattr(getattr(cls, "Meta", None), "fields", "")
        for name in () if isinstance(listed, str) else listed:
            shape.fields[name] = drf.serializers.JSONField()
        shape.fields.update(declared_fields(cls))
    return shape


def declared_fields(cls: type[drf.serializers.Serializer[Any]]) -> dict[str, Any]:
    """Return the fields declared on a serializer class, without running its ``__init__()``."""
    return drf.serializers.Serializer.get_fields(object.__new__(cls))


def fields_of(field: Any) -> dict[str, Any]:
    """Return the writable fields of a serializer, or ``{}`` for any other field."""
    try:
        fields = field.fields if isinstance(field, drf.serializers.Serializer) else {}
    except LookupError, AttributeError:
        fields = shape_of(field.__class__).fields
    return {name: inner for name, inner in fields.items() if not inner.read_only}


def child_of(field: Any) -> Any:
    """Return the field for the items of a list or dict field, or None."""
    return getattr(field, "child", None) or getattr(field, "child_relation", None)


def objects_in(field: Any, data: Any) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield each serializer nested in ``field`` with its dict from ``data``, inner ones first."""
    if isinstance(field, drf.serializers.Serializer) and isinstance(data, dict):
        for name, inner in fields_of(field).items():
            if isinstance(data.get(name), dict | list):
                yield from objects_in(inner, data[name])
        yield field, data
    elif (child := child_of(field)) and isinstance(data, dict | list):
        for item in data.values() if isinstance(data, dict) else data:
            yield from objects_in(child, item)


def value_of(field: Any, validated: Any) -> Any:
    """Return the field's value in the validated data of its serializer, or ``empty``."""
    try:
        return drf.get_attribute(validated, field.source_attrs)
    except MISMATCH:
        return drf.empty


def represent(field: Any, value: Any) -> Any:
    """Return a validated value's JSON, including write-only fields, or ``empty`` on failure."""
    if value is None or value is drf.empty:
        return value
    if (fields := fields_of(field)) and isinstance(value, Mapping):
        shown = {name: represent(inner, value_of(inner, value)) for name, inner in fields.items()}
        return {name: item for name, item in shown.items() if item is not drf.empty}
    try:
        return plain(field.to_representation(value))
    except (*MISMATCH, NotImplementedError, ObjectDoesNotExist):
        return drf.empty


def fixed_default(field: Any) -> Any:
    """Return a field's default as JSON data, or ``empty`` if it is missing, computed or hidden."""
    default = field.default
    if default is list or default is dict:
        default = default()
    if callable(default) or isinstance(field, drf.serializers.HiddenField):
        return drf.empty
    return represent(field, default)
