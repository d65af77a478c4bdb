"""Fields of a ``serializer=`` and keys of a ``TypedDict`` that only a newer release knows.

Both arrive as plain dicts, so a handler would ignore what it does not know. The caller therefore
stores the paths, such as ``lines.discount``, that it has set and that its own schema declares.
"""

import typing
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from functools import lru_cache
from types import UnionType
from typing import Any, cast

import typing_extensions

from operations.definitions import drf
from operations.definitions.encoding import SCALARS
from operations.definitions.kind import Kind, Payload
from operations.definitions.records import UnknownField, is_pydantic, is_record
from operations.definitions.serializer_fields import child_of, fields_of, fixed_default, shape_of
from sekali.annotations import type_hints

#: Pairs of a field's path in the input, and whether this process's schema declares that field.
_Paths = Iterator[tuple[str, bool]]


def given(kind: Kind, payload: Payload, data: Any) -> list[str]:
    """Return the paths of the declared fields that the input sets, which a worker must know.

    :param data: what the handler receives
    """
    return sorted({path for path, is_known in _paths(kind, payload, data) if is_known})


def check(kind: Kind, payload: Payload, data: Any, paths: Collection[str]) -> None:
    """Raise :class:`UnknownField` if this process doesn't know a field that the caller has set.

    :param paths: the result of :func:`given` in the caller's process
    """
    found = set(_paths(kind, payload, data)) if paths else set()
    for path in paths:
        # In a union, a path counts as known if any member of the union declares it.
        if (path, False) in found and (path, True) not in found:
            schema = "TypedDict has no key" if kind.signature else "serializer has no field"
            raise UnknownField(f"This worker's {schema} {path!r}.")


def _paths(kind: Kind, payload: Payload, data: Any) -> _Paths:
    if kind.signature is None:
        yield from _in_field(shape_of(kind.serializer), payload, "")
        return
    for name, annotation in kind.signature.annotations.items():
        if type(value := data.get(name)) not in SCALARS:
            yield from _in_hint(annotation.hint, value, f"{name}.")


def _in_field(field: Any, value: Any, prefix: str) -> _Paths:
    if not isinstance(value, dict | list):
        return
    if isinstance(field, drf.serializers.Serializer) and isinstance(value, dict):
        fields = fields_of(field)
        for name, item in value.items():
            if name not in fields:
                yield prefix + name, False
            elif item != fixed_default(fields[name]):
                yield prefix + name, True
                yield from _in_field(fields[name], item, f"{prefix}{name}.")
    elif child := child_of(field):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _in_field(child, item, prefix)


def _in_hint(hint: Any, value: Any, prefix: str) -> _Paths:
    if type(value) in SCALARS:
        return
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if members := _members(origin, arguments):
        parts = [(member, value, prefix) for member in members]
    elif typing_extensions.is_typeddict(origin) and isinstance(value, Mapping):
        hints = _hints(origin)
        yield from ((f"{prefix}{key}", key in hints) for key in value)
        parts = [(hints[key], value[key], f"{prefix}{key}.") for key in value if key in hints]
    else:
        parts = _contents(origin, arguments, value, prefix)
    for part in parts:
        yield from _in_hint(*part)


def _members(origin: Any, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the hints that a union, a wrapper such as ``Annotated``, or an alias stands for."""
    if origin is UnionType:
        return arguments
    if origin in (typing.Annotated, typing.Required, typing.NotRequired):
        return arguments[:1]
    aliased = getattr(origin, "__value__", None)  # a type statement
    return (aliased,) if aliased else ()


def _contents(
    origin: Any, arguments: tuple[Any, ...], value: Any, prefix: str
) -> list[tuple[Any, Any, str]]:
    """Return the hint, value and path of each field of a record, or each item of a collection."""
    if type(value) is origin and (is_record(origin) or hasattr(origin, "_fields")):
        hints = _hints(cast("Hashable", origin))
        return [(hint, getattr(value, n, None), f"{prefix}{n}.") for n, hint in hints.items()]
    if arguments and isinstance(value, Mapping | Sequence):
        items = value.values() if isinstance(value, Mapping) else value
        inner = arguments[-1:] if isinstance(value, Mapping) else arguments
        return [(each, item, prefix) for item in items for each in inner]
    return []


@lru_cache(maxsize=1024)
def _hints(cls: Any) -> dict[str, Any]:
    if is_pydantic(cls):
        return {name: info.annotation for name, info in cls.model_fields.items()}
    return type_hints(cls)
