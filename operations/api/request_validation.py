"""Strict validation of requests: an unknown JSON field or query parameter is an error.

If a misspelt field were ignored, the call would run with a default that the client did not mean.
"""

from collections.abc import Mapping
from typing import Any

from rest_framework import serializers
from rest_framework.exceptions import ErrorDetail, ValidationError
from rest_framework.request import Request

_UNKNOWN_MEMBER = ErrorDetail("There is no such field. Remove it.", code="unknown")
#: The error of a query parameter that the endpoint does not have.
UNKNOWN_PARAMETER = ErrorDetail("There is no such query parameter. Remove it.", code="unknown")


def refuse_query(request: Request) -> None:
    """Raise ``ValidationError`` if the request has any query parameters."""
    if request.query_params:
        raise ValidationError({name: [UNKNOWN_PARAMETER] for name in request.query_params})


def body_of(request: Request) -> dict[str, Any]:
    """Return the JSON body as a dict, which is empty for an empty body.

    :raises ParseError: the body cannot be read
    :raises UnsupportedMediaType: the body is not JSON
    """
    data = request.data
    # The parser returns a dict. For an empty body, DRF may return empty form data instead.
    return dict(data) if isinstance(data, dict) else {}


def validate(*parts: serializers.Serializer[Any]) -> None:
    """Validate serializers and report all errors at once, unknown members included.

    :raises ValidationError: errors by field
    """
    errors: dict[str, Any] = {}
    for serializer in parts:
        serializer.is_valid()
        errors |= _unknown_members(serializer, serializer.initial_data)
        errors |= serializer.errors
    if errors:
        raise ValidationError(errors)


def _unknown_members(
    serializer: serializers.Serializer[Any], data: Mapping[str, Any]
) -> dict[str, Any]:
    errors: dict[str, Any] = {}
    fields = {name: field for name, field in serializer.fields.items() if not field.read_only}
    for name, value in data.items():
        if name not in fields:
            errors[name] = [_UNKNOWN_MEMBER]
        elif inner := _unknown_inside(fields[name], value):
            errors[name] = inner
    return errors


def _unknown_inside(field: Any, value: Any) -> dict[Any, Any]:
    """Return the errors for unknown fields inside a nested serializer, or a list of them."""
    if isinstance(field, serializers.Serializer) and isinstance(value, dict):
        return _unknown_members(field, value)
    child = getattr(field, "child", None)
    if isinstance(child, serializers.Serializer) and isinstance(value, list):
        found = {
            number: _unknown_members(child, item)
            for number, item in enumerate(value)
            if isinstance(item, dict)
        }
        return {number: inner for number, inner in found.items() if inner}
    return {}
