"""Keys of cached values.

A key contains the value's *dimensions*: the arguments of its loader, such as ``sku``.
"""

import re
import uuid
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import quote, unquote

from django.core.exceptions import ImproperlyConfigured

from locks.cache.groups import without_variant
from sekali.annotations import type_hints

#: Values with longer keys are not cached: such a key comes from an unusual request, which
#: nobody repeats.
MAX_LENGTH = 512

_TEMPLATE = re.compile(r"(\{\w+\}(:\{\w+\})*)?", re.ASCII)
_NAME = re.compile(r"[a-z][a-z0-9_-]*", re.ASCII)


def _int(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int | str):
        raise ValueError(f"{value!r} is not a whole number.")
    return int(value)


def _str(value: Any) -> str:
    # None must not become "None", which could be the name of a tenant.
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is not a text.")
    return str.__str__(value)  # a plain string, also for a member of an enumeration


def _uuid(value: Any) -> uuid.UUID:
    return value if isinstance(value, uuid.UUID) else uuid.UUID(str(value))


_TYPES: dict[type, Callable[[Any], Any]] = {int: _int, str: _str, uuid.UUID: _uuid}


class Keys:
    """Turns dimensions into a key and back.

    A key is ``name@revision:value:value``. Each value is quoted, so that it cannot look like
    two. The template must contain exactly the parameters of the loader: so a value cannot
    depend on something that its key does not contain. Their types are ``int``, ``str`` or
    ``UUID``.

    :raises ImproperlyConfigured: the template and the loader do not match
    """

    def __init__(
        self, name: str, revision: int, template: str, load: Callable[..., object]
    ) -> None:
        if not _NAME.fullmatch(name):
            raise ImproperlyConfigured(f"Cache entry {name!r}: not a name like 'product-page'.")
        if not _TEMPLATE.fullmatch(template):
            raise ImproperlyConfigured(
                f"Cache entry {name!r}: key {template!r} is not like '{{owner}}:{{id}}'."
            )
        #: The start of all keys of the entry. On its own, the prefix is the key of the entry's
        #: version.
        self.prefix = f"{name}@{revision}"
        hints = {name: type for name, type in type_hints(load).items() if name != "return"}
        self.dimensions = tuple(re.findall(r"\w+", template))
        if set(hints) != set(self.dimensions):
            raise ImproperlyConfigured(
                f"Cache entry {name!r}: the key has {sorted(self.dimensions)}, but what is "
                f"loaded depends on {sorted(hints)}. The key must name each parameter of the "
                "loader, and each must be annotated as int, str or UUID."
            )
        self.types: dict[str, type] = hints
        try:
            self._types = [(dimension, _TYPES[hints[dimension]]) for dimension in self.dimensions]
        except KeyError as error:
            raise ImproperlyConfigured(
                f"Cache entry {name!r}: a dimension is int, str or UUID, not {error}."
            ) from None

    def converted(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the dimensions, converted to the types of the loader's parameters.

        :raises TypeError: a dimension is missing, or does not belong to this entry
        :raises ValueError: a dimension can't be converted to its type
        """
        if len(given) == len(self._types):
            try:
                return {dimension: convert(given[dimension]) for dimension, convert in self._types}
            except KeyError:
                pass
        raise TypeError(f"{self.prefix} takes {list(self.dimensions)}, not {sorted(given)}.")

    def rendered(self, dimensions: Mapping[str, Any]) -> str:
        """Return the key, such as ``product@1:sku-1``, for the result of :meth:`converted`."""
        values = [quote(str(dimensions[name]), safe="") for name in self.dimensions]
        return ":".join([self.prefix, *values])

    def parsed(self, key: str) -> dict[str, Any] | None:
        """Return the dimensions of a key, or None if the key does not belong to this entry."""
        key = without_variant(key)
        prefix, *values = key.split(":")
        if prefix != self.prefix or len(values) != len(self._types):
            return None
        try:
            dimensions = {
                dimension: convert(unquote(value))
                for (dimension, convert), value in zip(self._types, values, strict=True)
            }
        except ValueError:
            return None
        return dimensions if self.rendered(dimensions) == key else None


def token_of(key: str) -> str:
    """Return the name of the Redis key that marks ``key`` as being loaded: ``<key>!fill``.

    That Redis key holds the random token of the reader that loads the value.
    """
    return key + "!fill"


def notice_of(key: str) -> str:
    """Return the key that tells readers to stop waiting for a load of ``key``."""
    return key + "!notice"


def revisions_of(key: str) -> str:
    """Return the key that lists which revisions of ``key``'s entry may have cached values."""
    return name_of(key) + "!revisions"


def lease_of(key: str) -> str:
    """Return the key that holds the extended time limit for slow loads of ``key``'s entry."""
    return name_of(key) + "!lease"


def prefix_of(key: str) -> str:
    """Return the entry's name and revision, such as ``product@1``, with which a key begins."""
    return key.partition(":")[0].partition("!")[0]


def name_of(key: str) -> str:
    """Return the name of the entry to which a key belongs."""
    return key.partition("@")[0].partition("!")[0]
