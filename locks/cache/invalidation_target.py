"""The template for the cache key that each call of a task or operation invalidates."""

import string
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from locks.cache.keys import Keys
from sekali.type_markers import without_markers


class Target:
    """A template of a cache key, made by ``PRODUCT.on(sku="{sku}")``.

    The call's arguments, ``owner`` and ``id`` fill the fields.
    """

    def __init__(
        self, entry: str, keys: Keys, templates: Mapping[str, str], invalidated_by: list[str]
    ) -> None:
        """Store a template, such as ``{"sku": "{sku}"}``, for each argument of the loader.

        :raises TypeError: ``templates`` lacks an argument of the loader, or has an unknown one
        """
        if set(templates) != set(keys.dimensions):
            raise TypeError(
                f"Cache entry {entry!r} has {list(keys.dimensions)}, not {sorted(templates)}."
            )
        self.entry = entry
        self._keys = keys
        self._templates = dict(templates)
        self._invalidated_by = invalidated_by

    @property
    def fields(self) -> set[str]:
        """Names of the fields in the template."""
        return {
            name
            for template in self._templates.values()
            for _, name, _, _ in string.Formatter().parse(template)
            if name is not None
        }

    def key(self, fields: Mapping[str, Any]) -> str:
        """Return the cache key for one call, whose values are in ``fields``.

        :raises ValueError: the values give no valid key. The message quotes no value, because
            values may be personal data
        """
        with self._explaining(fields):
            texts = {name: template.format(**fields) for name, template in self._templates.items()}
            return self._keys.rendered(self._keys.converted(texts))

    def keys_for_task(self, fields: dict[str, Any], /) -> list[str]:
        # Return the keys for a task's arguments, which are JSON data with kombu's markers.
        return [self.key(without_markers(fields))]

    @contextmanager
    def _explaining(self, fields: Mapping[str, Any]) -> Iterator[None]:
        try:
            yield
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
            raise ValueError(self._problem_with(fields)) from error

    def _problem_with(self, fields: Mapping[str, Any]) -> str:
        def described(name: str) -> str:
            if name not in fields:
                return "missing"
            return "None" if fields[name] is None else f"a {type(fields[name]).__name__}"

        values = ", ".join(f"{name} is {described(name)}" for name in sorted(self.fields))
        return f"The key needs {self._needs()}, which this call's values don't give: {values}."

    def _needs(self) -> str:
        return ", ".join(f"{name}: {each.__name__}" for name, each in self._keys.types.items())

    def declared_by(self, kind: str) -> None:
        """Add this task or operation to the cache entry's ``invalidated_by``."""
        if kind not in self._invalidated_by:
            self._invalidated_by.append(kind)
