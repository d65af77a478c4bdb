"""Converts values to and from the JSON data of a call's row, with the project's serializer.

Rows hold JSON data rather than serialized text, so that operators can read the arguments.
"""

import json
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any

from kombu import serialization

#: Data that is nested more deeply is stored as text.
DEEPEST = 30
_NESTED = list, dict


@cache
def format_of(serializer: str) -> tuple[str, str]:
    """Return the serializer's content type and encoding."""
    content_type, encoding, _ = serialization.dumps([], serializer)
    return content_type, encoding


def is_json(serializer: str) -> bool:
    return "json" in str(format_of(serializer)[0])


def encode(value: Any, serializer: str) -> Any:
    """Return the value as JSON data, using Celery's ``json`` if the serializer isn't for JSON.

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
    """Return the data unchanged, or as JSON text if PostgreSQL would reject or change it.

    Examples are NaN and the NUL character. ``stored_call.unpacked()`` reverses this.
    """
    return data if is_storable(data) else json.dumps(data)


def is_storable(data: Any) -> bool:
    """Return whether the value is JSON data that PostgreSQL stores and returns unchanged."""
    texts: list[str] = []
    if not _is_json([data], texts, 0):
        return False
    try:
        text = "".join(texts)
    except TypeError:  # a key is no string
        return is_storable(texts)
    return "\0" not in text and (text.isascii() or text.encode(errors="replace").decode() == text)


def _is_json(items: Iterable[Any], texts: list[str], depth: int) -> bool:
    """Do the work of :func:`is_storable`, but collect strings and keys, to check them at once."""
    for item in items:
        if isinstance(item, str):
            texts.append(item)
        elif item is None or isinstance(item, int):
            continue
        elif isinstance(item, _NESTED):
            inner: Any = item
            if isinstance(item, dict):
                texts += item
                inner = item.values()
            if depth >= DEEPEST or (inner and not _is_json(inner, texts, depth + 1)):
                return False
        # PostgreSQL would return 1e16 as an integer.
        elif not (isinstance(item, float) and abs(item) < 1e16 and (item or str(item) != "-0.0")):
            return False
    return True


def key_orders(data: Any) -> list[list[int]]:
    """Return the key order of each dictionary with several keys, since PostgreSQL sorts the keys.

    An order lists each key's position after sorting: ``{"b": 0, "a": 0}`` gives ``[1, 0]``.
    """
    orders: list[list[int]] = []
    known: dict[tuple[str, ...], list[int]] = {}  # the items of a long list share their keys
    rest: list[Any] = [data] if isinstance(data, _NESTED) else []
    while rest:
        if isinstance(items := rest.pop(), dict):
            if len(keys := tuple(items)) > 1:
                if keys not in known:
                    places = {key: n for n, key in enumerate(sorted(keys, key=_as_in_postgres))}
                    known[keys] = [places[key] for key in keys]
                orders.append(known[keys])
            items = items.values()
        rest += [item for item in reversed(items) if item and isinstance(item, _NESTED)]
    return orders


def in_order(data: Any, orders: Iterator[list[int]]) -> Any:
    """Return the data with its keys in their original order, which :func:`key_orders` has noted.

    A dictionary that an operator has changed may stay sorted.
    """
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
