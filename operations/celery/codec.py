"""Values as the project's JSON serializer writes them, as data that operators can read."""

import json
from contextlib import suppress
from functools import cache
from typing import Any

from kombu import serialization

from operations.kinds.encoding import plain


@cache
def _format(serializer: str) -> tuple[str, str]:
    content_type, encoding, _ = serialization.dumps([], serializer)
    return content_type, encoding


def is_json(serializer: str) -> bool:
    return "json" in str(_format(serializer)[0])


def encode(value: Any, serializer: str) -> Any:
    """
    :raises kombu.exceptions.EncodeError: the serializer does not know a type
    """
    return json.loads(serialization.dumps(value, serializer)[2])


def decode(data: Any, serializer: str) -> Any:
    if not is_json(serializer):
        raise ValueError(f"{serializer} is not a JSON serializer.")
    content_type, encoding = _format(serializer)
    text = json.dumps(data).encode()
    return serialization.loads(text, content_type, encoding, accept=[content_type])


def packed(data: Any) -> Any:
    """Celery's JSON may contain NaN, NUL or half of a surrogate pair. That is stored as text."""
    try:
        plain(data)
    except ValueError:
        return json.dumps(data)
    return data


def unpacked(data: Any) -> Any:
    if isinstance(data, str):
        with suppress(ValueError):
            return json.loads(data)
    return data
