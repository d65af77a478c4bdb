"""Reading the fields of a kind's serializer, and the JSON data that belongs to them."""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from django.core.exceptions import AppRegistryNotReady, ObjectDoesNotExist
from django.db import ProgrammingError

from operations.kinds import drf
from operations.kinds.encoding import plain

#: What a field raises for a value that it does not expect, or without a request in its context.
MISMATCH = (AttributeError, LookupError, TypeError, ValueError, ArithmeticError, AssertionError)


@cache
def shape_of(cls: "type[drf.serializers.Serializer[Any]]") -> "drf.serializers.Serializer[Any]":
    """An instance whose fields can be read without a request. Never validate with it."""
    try:
        shape = cls()
        len(shape.fields)
    except (LookupError, AttributeError, TypeError, AppRegistryNotReady, ProgrammingError):
        # It builds its fields from the request, or from a table that ``migrate`` has yet to create.
        # Only the names and the declared fields are known.
        shape = drf.serializers.Serializer()
        listed = getattr(getattr(cls, "Meta", None), "fields", "")
        for name in () if isinstance(listed, str) else listed:
            shape.fields[name] = drf.serializers.JSONField()
        shape.fields.update(declared_fields(cls))
    return shape


def declared_fields(cls: "type[drf.serializers.Serializer[Any]]") -> dict[str, Any]:
    """The fields in the body of a serializer's class. This does not run its ``__init__()``."""
    return drf.serializers.Serializer.get_fields(object.__new__(cls))


def fields_of(field: Any) -> dict[str, Any]:
    """The writable fields of a serializer; any other field has none."""
    try:
        fields = field.fields if isinstance(field, drf.serializers.Serializer) else {}
    except (LookupError, AttributeError):
        fields = shape_of(field.__class__).fields
    return {name: inner for name, inner in fields.items() if not inner.read_only}


def child_of(field: Any) -> Any:
    """The field of the items of a list or dictionary, or None."""
    return getattr(field, "child", None) or getattr(field, "child_relation", None)


def objects_in(field: Any, data: Any) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Each serializer in ``field`` with its object in ``data``, inner ones first."""
    if isinstance(field, drf.serializers.Serializer) and isinstance(data, dict):
        for name, inner in fields_of(field).items():
            if isinstance(data.get(name), dict | list):
                yield from objects_in(inner, data[name])
        yield field, data
    elif (child := child_of(field)) and isinstance(data, dict | list):
        for item in data.values() if isinstance(data, dict) else data:
            yield from objects_in(child, item)


def value_of(field: Any, validated: Any) -> Any:
    """The field's value in the validated data of its serializer, or ``empty``."""
    try:
        return drf.get_attribute(validated, field.source_attrs)
    except MISMATCH:
        return drf.empty


def represent(field: Any, value: Any) -> Any:
    """A validated value as the field would show it, write-only fields included; else ``empty``."""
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
    """The default as JSON data; ``empty`` if there is none, or if it is computed or hidden."""
    default = field.default
    if default is list or default is dict:
        default = default()
    if callable(default) or isinstance(field, drf.serializers.HiddenField):
        return drf.empty
    return represent(field, default)
