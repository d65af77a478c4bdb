"""Converts values that nearly fit their annotation, such as a tuple for ``list[int]``.

Nothing here parses text or loses information, so ``"7"`` is not an ``int``.
"""

import typing
from collections import abc, deque
from decimal import Decimal
from enum import Enum
from types import UnionType
from typing import Any

from django.db.models import QuerySet
from django.utils.functional import Promise

from operations.definitions.records import is_pydantic
from sekali.annotations import type_hints

_ORDERED = (list, tuple, deque, range, abc.MappingView, QuerySet)
#: Maps each collection annotation to the concrete type to which values are converted.
_COLLECTIONS: dict[Any, type] = {
    **{cls: cls for cls in (list, tuple, deque, set, frozenset)},
    **dict.fromkeys((abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((abc.Set, abc.MutableSet), set),
}


def readings(hint: Any, value: Any) -> abc.Iterator[Any]:
    """Yield the conversions of a value to ``hint``. A union may give one for each member."""
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin in (typing.Annotated, typing.Required, typing.NotRequired):
        yield from readings(arguments[0], value)
    elif origin in (typing.Union, UnionType):
        for member in arguments:
            yield from readings(member, value)
    elif inner := getattr(hint, "__supertype__", None) or getattr(hint, "__value__", None):
        yield from readings(inner, value)  # NewType, or a type statement
    elif isinstance(origin, type):
        yield from _as_class(origin, arguments, value)


def with_models(value: Any, validated: Any) -> Any:
    """Return ``value`` with its dicts replaced by the pydantic models in ``validated``.

    Pydantic's other conversions are ignored. Without such models, ``value`` itself is returned.
    """
    cls = type(value)
    if cls is dict and is_pydantic(type(validated)):
        return validated
    if cls not in (list, tuple, dict) or type(validated) is not cls or len(value) != len(validated):
        return value
    old, new = value, validated
    if cls is dict:  # pair by key, because pydantic reorders a TypedDict's keys
        old, new = value.values(), [validated.get(key, item) for key, item in value.items()]
    items = [a if a is b else with_models(a, b) for a, b in zip(old, new, strict=True)]
    if all(a is b for a, b in zip(old, items, strict=True)):
        return value
    return dict(zip(value, items, strict=True)) if cls is dict else cls(items)


def _as_class(cls: Any, arguments: tuple[Any, ...], value: Any) -> abc.Iterator[Any]:
    if cls is str and isinstance(value, Promise):
        yield str(value)
    elif cls is Decimal and type(value) is int:
        yield Decimal(value)
    elif cls is bytes and isinstance(value, bytearray):
        yield bytes(value)
    elif issubclass(cls, Enum):  # a model field with choices holds the bare value
        yield from (m for m in cls if type(m.value) is type(value) and m.value == value)
    elif cls in _COLLECTIONS and isinstance(value, (*_ORDERED, abc.Set)):
        yield from _as_collection(cls, arguments, value)
    elif isinstance(value, abc.Mapping) and cls in (dict, abc.Mapping, abc.MutableMapping):
        key, item = arguments or (Any, Any)
        yield {_part(key, k): _part(item, v) for k, v in value.items()}
    elif isinstance(value, abc.Mapping) and hasattr(cls, "__required_keys__"):
        hints = type_hints(cls)
        yield {name: _part(hints.get(name, Any), item) for name, item in value.items()}


def _as_collection(cls: Any, arguments: tuple[Any, ...], value: Any) -> abc.Iterator[Any]:
    items = list(value)
    hints = list(arguments[:1] or [Any]) * len(items)
    if cls is tuple and arguments and arguments[-1] is not ...:
        if len(arguments) != len(items) or not isinstance(value, _ORDERED):
            return
        hints = list(arguments)
    try:
        made = _COLLECTIONS[cls](map(_part, hints, items))
    except TypeError:  # the items of a set must be hashable
        return
    yield made


def _part(hint: Any, value: Any) -> Any:
    members = typing.get_args(hint) if typing.get_origin(hint) in (typing.Union, UnionType) else ()
    if type(value) is hint or type(value) in members:
        return value
    return next(readings(hint, value), value)
