"""Python values as JSON, in two forms.

:func:`plain` gives what a REST client sends and receives: a ``Decimal`` becomes a string.
:func:`encode` also names each type that JSON lacks, so that :func:`decode` can restore it::

    {"total": {"$decimal": "9.50"}, "order": {"$model": ["shop.order", 7]}}

Beside ``$object``, ``given`` lists the fields that a reader must know, each once in a document.

Stored calls contain this format, so a tag must never change its meaning.
"""

import dataclasses
import ipaddress
import json
import math
import re
import sys
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, MappingView
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from itertools import islice
from pathlib import Path, PurePath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from django.apps import apps
from django.db import router
from django.db.models import Case, Model, QuerySet, When
from django.utils.dateparse import parse_duration
from django.utils.duration import duration_iso_string
from django.utils.functional import Promise
from django.utils.safestring import SafeString

from operations.definitions import records
from operations.definitions.records import UnknownField, path_of
from operations.errors import BadPayload
from operations.observability import logs

log = logs.get_logger(__name__)

#: Types that JSON and PostgreSQL both return unchanged.
SCALARS = frozenset({str, int, bool, type(None)})

#: What replaces a secret in the result of ``plain()``. Pydantic uses the same mask.
MASK = "**********"
#: A value's JSON with types, from ``Writer.encode()``, may be this many times as large as the size
#: limit. The limit is meant for the plain JSON, which leaves out private and excluded fields.
ROOM = 4
TOO_DEEP = "It contains itself, or is nested too deeply."

_NOT_STORABLE = re.compile("[\x00\ud800-\udfff]")


class TooLarge(ValueError):
    """A value exceeds the size limit, so the writer stopped before reading all of it."""


def _write_datetime(value: datetime) -> str:
    zone = f"[{value.tzinfo.key}]" if isinstance(value.tzinfo, ZoneInfo) else ""
    return value.isoformat() + zone


def _read_datetime(text: str) -> datetime:
    instant, _, zone = text.removesuffix("]").partition("[")
    value = datetime.fromisoformat(instant)
    if not zone:
        return value
    local = value.replace(tzinfo=ZoneInfo(zone))
    return local if local.utcoffset() == value.utcoffset() else local.replace(fold=1)


#: Types that are stored as text: their tag, and how to write and read the text.
_TEXTS: dict[type, tuple[str, Callable[[Any], str], Callable[[str], Any]]] = {
    Decimal: ("$decimal", str, Decimal),
    UUID: ("$uuid", str, UUID),
    datetime: ("$datetime", _write_datetime, _read_datetime),
    date: ("$date", date.isoformat, date.fromisoformat),
    time: ("$time", time.isoformat, time.fromisoformat),
    timedelta: ("$duration", duration_iso_string, parse_duration),
    bytes: ("$bytes", lambda value: b64encode(value).decode(), b64decode),
    float: ("$float", float.__repr__, float),
    ZoneInfo: ("$zone", str, ZoneInfo),
    PurePath: ("$path", str, Path),
    SafeString: ("$html", str, SafeString),
    ipaddress.IPv4Interface: ("$interface", str, ipaddress.ip_interface),
    ipaddress.IPv6Interface: ("$interface", str, ipaddress.ip_interface),
    ipaddress.IPv4Address: ("$ip", str, ipaddress.ip_address),
    ipaddress.IPv6Address: ("$ip", str, ipaddress.ip_address),
    ipaddress.IPv4Network: ("$network", str, ipaddress.ip_network),
    ipaddress.IPv6Network: ("$network", str, ipaddress.ip_network),
    Fraction: ("$fraction", str, Fraction),
    complex: ("$complex", str, complex),
}
_MAPPINGS: dict[type, str] = {OrderedDict: "$ordered", Counter: "$counter"}
_COLLECTIONS: dict[type, str] = {
    cls: f"${cls.__name__}" for cls in (tuple, set, frozenset, deque, bytearray)
}


class Writer:
    """Converts values to JSON data, and raises ``TooLarge`` once they exceed ``limit`` bytes.

    :param drain: store an iterable that cannot be restored, such as a generator, as a list
    :param whole: raise an error instead of leaving out the private attributes of a pydantic model
    """

    def __init__(
        self, limit: int | None = None, *, drain: bool = False, whole: bool = False
    ) -> None:
        self._whole = whole
        self._limit = sys.maxsize if limit is None else limit
        self._drain = drain
        self._left = 0
        #: The items read from each iterator and queryset, so that plain() and encode() see the
        #: same.
        self._items: dict[int, tuple[Any, list[Any]]] = {}
        #: Each encoded object with its JSON and size, by ``id()``. If the object occurs again, its
        #: JSON is reused and its size is counted again.
        self._objects: dict[int, tuple[Any, Any, int]] = {}
        self._listed: set[tuple[type, str]] = set()
        #: The content of each ``SecretStr`` and the like that :meth:`encode` has met.
        self.secrets: list[Any] = []
        self._keeps_private, self._has_private = True, False

    def plain(self, value: Any) -> Any:
        """Return :func:`plain` of the value.

        Call :meth:`encode` first to enforce the size limit, since pydantic dumps a model of any
        size.
        """
        self._left = self._limit + 1  # + 1 because the last item has no comma
        return self._plain(value)

    def encode(self, value: Any, *, room: int = 1) -> Any:
        """Return :func:`encode` of the value.

        :param room: multiplies the size limit, for a limit that is meant for the shorter plain form
        """
        self._left = self._limit * room + 1
        self._listed.clear()
        self._objects.clear()
        drain = self._drain
        try:
            return self._encode(value)
        except (TooLarge, TypeError, RecursionError) as error:
            self._drain = drain
            # Try again without private attributes. For a result (``drain``), do so only if it is
            # too large, because the caller stores a result that can't be restored as plain JSON.
            if (drain and not isinstance(error, TooLarge)) or not self.leave_out_private():
                raise
        return self.encode(value, room=room)

    def leave_out_private(self) -> bool:
        """Stop writing pydantic's private attributes, and return whether that changes anything.

        They often hold a cache or a client, which must not make the model too large to store.
        """
        if self._whole or not self._has_private:
            return False
        log.warning("private_attributes_not_stored")
        self._has_private = self._keeps_private = False
        return True

    def _spend(self, size: int) -> None:
        self._left -= size
        if self._left < 0:
            raise TooLarge(f"The value is too large; the limit is {self._limit} bytes.")

    def _read(self, value: Any) -> list[Any]:
        if id(value) not in self._items:
            most = min(self._left // 2, 2**31) + 1
            is_limited = isinstance(value, QuerySet) and self._limit < sys.maxsize
            items = list(value[:most] if is_limited else islice(value, most))
            if len(items) == most:
                self._spend(2 * most)
            self._items[id(value)] = value, items
        return self._items[id(value)][1]

    def _plain(self, value: Any) -> Any:  # noqa: C901
        cls = type(value)
        if cls in SCALARS:
            self._spend(len(value) + 3 if cls is str else 2)
            if cls is str and _NOT_STORABLE.search(value):
                raise ValueError("Text cannot contain NUL or half of a surrogate pair.")
            return value
        if cls is list:
            self._spend(2)
            return [self._plain(item) for item in value]
        if cls is dict:
            return self._plain_mapping(value)
        match value:
            case Enum():
                return self._plain(value.value)
            case str() | Promise():
                return self._plain("".join(str(value)))
            case int() | float():
                if not math.isfinite(value):
                    raise ValueError(f"{value} is not a number in JSON.")
                self._spend(2)
                return value
            case datetime():
                return self._plain(value.isoformat().replace("+00:00", "Z"))
            case Model():
                return self._plain(value.pk)
            case Mapping():
                return self._plain_mapping(value)
            case set() | frozenset():
                return sorted(self._plain(list(value)), key=repr)
        return self._plain(self._contents(value))

    def _contents(self, value: Any) -> Any:
        """Return the text, fields or items that stand for an object in plain JSON."""
        cls = type(value)
        if isinstance(value, re.Pattern):
            return value.pattern
        if text := _as_text(value):
            return text[1]
        if dataclasses.is_dataclass(cls):
            names = [name for name in records.field_names(cls) if hasattr(value, name)]
            return {name: getattr(value, name) for name in names}
        if hasattr(cls, "model_dump"):
            return _dump(value)
        if is_secret(cls):
            return MASK
        if _is_pydantic_text(cls):
            return str(value)
        if isinstance(value, Iterable):
            return self._read(value)
        raise TypeError(f"An object of type {cls.__name__} is not JSON serializable.")

    def _plain_mapping(self, value: Mapping[Any, Any]) -> dict[str, Any]:
        self._spend(2)
        plain = {}
        for given, item in value.items():
            if type(key := self._plain(given)) is not str:
                key = str(key).lower() if isinstance(key, bool) else str(key)
            plain[key] = self._plain(item)
        return plain

    def _encode(self, value: Any) -> Any:  # noqa: C901
        cls = type(value)
        self._spend(len(value) + 2 if cls is str else 2)
        # A large float is stored as text, because PostgreSQL's jsonb would turn it into an integer.
        if cls in SCALARS or (cls is float and abs(value) < 1e15):
            return value
        if entry := _TEXTS.get(cls):
            return {entry[0]: self._encode(entry[1](value))}
        match value:
            case list():
                return [self._encode(item) for item in value]
            case defaultdict(default_factory=type() as factory):
                return {"$defaultdict": [path_of(factory), self._encode(dict(value))]}
            case dict() if cls not in _MAPPINGS and all(map(_is_no_tag, value)):
                self._spend(sum(map(len, value)))
                return {key: self._encode(item) for key, item in value.items()}
            case Mapping():
                tag, content = _MAPPINGS.get(cls, "$dict"), map(list, value.items())
            case Enum():
                return {"$enum": [path_of(cls), self._encode(value.value)]}
            case _ if cls in _COLLECTIONS:
                tag, content = _COLLECTIONS[cls], value
            case _ if text := _as_text(value):
                return {text[0]: self._encode(text[1])}
            case str() | Promise():
                return self._encode("".join(str(value)))
            case _ if described := self._describe(value):
                tag, content = described
            case _:
                return self._encode_object(value)
        return {tag: [self._encode(item) for item in content]}

    def _describe(self, value: Any) -> tuple[str, Any] | None:  # noqa: C901
        cls = type(value)
        match value:
            case Model() if value._state.adding:
                fields = {f.attname: getattr(value, f.attname) for f in value._meta.concrete_fields}
                return "$unsaved", [value._meta.label_lower, fields]
            case Model():
                return "$model", [_label(value), value.pk]
            case QuerySet() if all(isinstance(row, Model) for row in self._read(value)):
                rows = self._read(value)
                label = _label(rows[0]) if rows else value.model._meta.label_lower
                return "$queryset", [label, *(row.pk for row in rows)]
            case QuerySet() | MappingView():  # such a queryset is from values() or values_list()
                return "$list", self._read(value)
            case Awaitable():
                raise TypeError("It was not awaited. Wrap an async function in async_to_sync().")
            case tuple() if hasattr(cls, "_fields"):
                return "$namedtuple", [path_of(cls), *value]
            case range():
                return "$range", [value.start, value.stop, value.step]
            case re.Pattern():
                return "$pattern", [value.pattern, value.flags]
            case int():
                return "$int", [path_of(cls), int(value)]
            case _ if cls.__module__.startswith("pydantic_core") and _is_pydantic_text(cls):
                return "$url", [path_of(cls), str(value)]
            case Iterable() if self._drain and not records.is_record(cls):
                return "$list", self._read(value)
        return None

    def _encode_object(self, value: Any) -> Any:
        if known := self._objects.get(id(value)):
            self._spend(known[2])
            return known[1]
        cls, drain, before = type(value), self._drain, self._left
        if is_secret(cls):
            self.secrets.append(value.get_secret_value())
        # Consume iterators only inside dataclasses. Pydantic reads those in a model by itself.
        self._drain = drain and dataclasses.is_dataclass(cls)
        attributes = records.attributes_of(value)
        if records.is_pydantic(cls) and (public := records.without_private(cls, attributes)):
            self._has_private = self._keeps_private
            attributes = attributes if self._keeps_private else public
        self._left += sum(len(name) for name in attributes if name.startswith("__"))
        encoded = {"$object": [path_of(cls), self._encode(attributes)]}
        self._drain = drain
        if given := [
            name for name in records.given_fields(value) if (cls, name) not in self._listed
        ]:
            self._listed.update((cls, name) for name in given)
            encoded["given"] = given
        self._objects[id(value)] = value, encoded, before - self._left
        return encoded


def plain(value: Any) -> Any:
    """Return the value as JSON data that PostgreSQL can store. Secrets are masked.

    :raises TypeError: it has no JSON form
    :raises ValueError: it contains NUL, half a surrogate pair, NaN or infinity
    """
    return Writer().plain(value)


def encode(value: Any) -> Any:
    """Return the value as JSON data from which :func:`decode` restores it with its types.

    :raises TypeError: it cannot be restored, such as a function or an open file
    """
    return Writer().encode(value)


def to_text(value: Any, limit: int) -> str:
    """Return :func:`encode` as JSON text of at most ``limit`` bytes.

    :raises TypeError, ValueError: it cannot be restored, or is too large
    """
    writer = Writer(limit)
    while True:
        try:
            text = json.dumps(writer.encode(value), ensure_ascii=False, separators=(",", ":"))
        except RecursionError:
            raise ValueError(TOO_DEEP) from None
        if len(text.encode()) <= limit:
            return text
        if not writer.leave_out_private():
            raise TooLarge(f"The value is too large; the limit is {limit} bytes.")


def _dump(model: Any) -> Any:
    try:
        return model.model_dump(mode="json", by_alias=True)
    except ValueError:  # binary data, or a type that pydantic does not know, such as a Django model
        return model.model_dump(by_alias=True)


def is_secret(cls: type) -> bool:
    return hasattr(cls, "get_secret_value")


def _is_pydantic_text(cls: type) -> bool:
    modules = {each.__module__.partition(".")[0] for each in cls.__mro__}
    is_text = hasattr(cls, "unicode_string") or cls.__name__ == "NameEmail"
    return is_text and not modules.isdisjoint({"pydantic", "pydantic_core"})


def _as_text(value: Any) -> tuple[str, str] | None:
    for cls in type(value).__mro__:
        if entry := _TEXTS.get(cls):
            return entry[0], entry[1](value)
    return None


def _is_no_tag(key: Any) -> bool:
    return type(key) is str and not key.startswith("$")


def _label(instance: Model) -> str:
    """Return ``shop.order``, or ``shop.order@alias`` if ``save()`` would use another database."""
    model, label = instance.__class__, instance._meta.label_lower
    alias = router.db_for_write(model, instance=instance)
    return label if alias == router.db_for_write(model) else f"{label}@{alias}"


def decode(data: Any, hint: Callable[[], Any] | None = None, *, whole: bool = True) -> Any:
    """Restore a value from :func:`encode`. Model instances are read from the primary database.

    :param hint: returns the annotation of the value. It is called only if a class has moved
    :param whole: whether to reject a value with a field that its class lacks here
    :raises UnknownField: it has such a field
    :raises BadPayload: a model instance, a class or a member of an enum no longer exists
    """
    if isinstance(data, list):
        return [decode(item, hint, whole=whole) for item in data]
    if not isinstance(data, dict):
        return data
    if not (tag := next(iter(data), "")).startswith("$"):
        return {key: decode(item, hint, whole=whole) for key, item in data.items()}
    try:
        content = decode(data[tag], hint, whole=whole)
        if tag not in _INSTANCES:
            return _READERS[tag](content)
        (base, make), (path, *parts) = _INSTANCES[tag], content
        cls = records.class_at(path, base, hint, parts[0] if tag == "$object" else ())
        if whole:
            records.check_known(cls, data.get("given", ()))
        return make(cls, *parts)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise BadPayload(f"A stored {tag[1:]} cannot be restored: {error}") from error


def _rows(label: str) -> QuerySet[Any]:
    label, _, alias = label.partition("@")
    model: type[Model] = apps.get_model(label)
    return model._base_manager.using(alias or router.db_for_write(model))


def _instance(label: str, pk: Any) -> Any:
    if (instance := _rows(label).filter(pk=pk).first()) is None:
        raise BadPayload(f"The {label} with primary key {pk} no longer exists.")
    return instance


def _queryset(label: str, *pks: Any) -> QuerySet[Any]:
    position = Case(*(When(pk=pk, then=n) for n, pk in enumerate(pks)), default=0)
    return _rows(label).filter(pk__in=pks).order_by(position)


def _namedtuple(cls: Any, *items: Any) -> Any:
    if len(items) > len(cls._fields):
        raise UnknownField(f"This worker's {cls.__name__} has only {len(cls._fields)} fields.")
    # Prefer _make(), which skips a subclass's __new__. That may have transformed the items already.
    return cls._make(items) if len(items) == len(cls._fields) else cls(*items)


def _url(cls: Any, text: str) -> Any:
    url = cls(text)
    return url if str(url) == text else cls(text, preserve_empty_path=True)


#: The tags whose content begins with a class's path. Each has the required base class, and the
#: function that builds the value from the class and the remaining content.
_INSTANCES: dict[str, tuple[type, Callable[..., Any]]] = {
    "$enum": (Enum, lambda cls, value: cls(value)),
    "$int": (int, int.__new__),
    "$namedtuple": (tuple, _namedtuple),
    "$object": (object, records.restore),
    "$url": (object, _url),
    "$defaultdict": (object, defaultdict),
}
_READERS: dict[str, Callable[[Any], Any]] = {
    **{tag: read for tag, _, read in _TEXTS.values()},
    **{tag: cls for cls, tag in _COLLECTIONS.items()},
    "$list": list,
    "$dict": dict,
    "$ordered": OrderedDict,
    "$counter": lambda items: Counter(dict(items)),
    "$range": lambda parts: range(*parts),
    "$pattern": lambda parts: re.compile(*parts),
    "$unsaved": lambda parts: apps.get_model(parts[0])(**parts[1]),
    "$model": lambda parts: _instance(*parts),
    "$queryset": lambda parts: _queryset(*parts),
}
