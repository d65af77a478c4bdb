"""Values as the project's JSON serializer writes them, as data that operators can read."""

import json
import math
from collections.abc import Iterator
from functools import cache
from typing import Any

from kombu import serialization

#: Data that is nested more deeply is stored as text.
DEEPEST = 30


@cache
def format_of(serializer: str) -> tuple[str, str]:
    """Its content type and encoding."""
    content_type, encoding, _ = serialization.dumps([], serializer)
    return content_type, encoding


def is_json(serializer: str) -> bool:
    return "json" in str(format_of(serializer)[0])


def encode(value: Any, serializer: str) -> Any:
    """Any serializer that is not for JSON stands for Celery's ``json``.

    :raises kombu.exceptions.EncodeError: the serializer does not know a type
    """
    return json.loads(serialization.dumps(value, _for_json(serializer))[2])


def decode(data: Any, serializer: str) -> Any:
    content_type, encoding = format_of(_for_json(serializer))
    text = json.dumps(data).encode()
    return serialization.loads(text, content_type, encoding, accept=[content_type])


def _for_json(serializer: str) -> str:
    return serializer if is_json(serializer) else "json"


def packed(data: Any) -> Any:
    """What PostgreSQL would refuse or change is stored as text: NaN or NUL, for example.

    :func:`sekali.stored_call.unpacked` reads it.
    """
    return data if is_storable(data) else json.dumps(data)


def is_storable(data: Any, depth: int = 0) -> bool:
    """Whether it is JSON data that PostgreSQL returns unchanged."""
    if isinstance(data, list | dict):
        for item in [*data, *data.values()] if isinstance(data, dict) else data:
            is_plain = item is None or (type(item) is str and item.isascii() and "\0" not in item)
            if not (is_plain or (depth < DEEPEST and is_storable(item, depth + 1))):
                return False
        return depth < DEEPEST
    if isinstance(data, str):
        return "\0" not in data and data.encode(errors="replace").decode() == data
    if isinstance(data, float):  # 1e16 would return as a whole number
        return math.isfinite(data) and abs(data) < 1e16 and repr(data) != "-0.0"
    return data is None or isinstance(data, int)


def key_orders(data: Any) -> Iterator[list[int]]:
    """PostgreSQL sorts the keys of objects. For each object, yield the place that each key gets."""
    if isinstance(data, dict):
        if len(data) > 1:
            places = {key: place for place, key in enumerate(sorted(data, key=_as_in_postgres))}
            yield [places[key] for key in data]
        data = list(data.values())
    if isinstance(data, list):
        for item in data:
            if isinstance(item, dict | list):
                yield from key_orders(item)


def in_order(data: Any, orders: Iterator[list[int]]) -> Any:
    """Undo the sorting. An object that an operator has changed may stay sorted."""
    if isinstance(data, list):
        return [in_order(item, orders) for item in data]
    if not isinstance(data, dict):
        return data
    keys = sorted(data, key=_as_in_postgres)
    if len(keys) > 1 and len(order := next(orders, [])) == len(keys):
        keys = [keys[place] for place in order]
    return {key: in_order(data[key], orders) for key in keys}


def _as_in_postgres(key: str) -> tuple[int, bytes]:
    return len(key.encode()), key.encode()
