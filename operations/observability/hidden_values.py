"""Collects the hidden values of a payload, and finds them in a text."""

import dataclasses
import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from typing import Any
from urllib.parse import quote
from uuid import UUID

from operations.observability.secret_patterns import is_header, is_secret
from sekali.hidden_text import HIDDEN

#: Characters. A shorter personal value would be found inside unrelated words.
SHORTEST = 4
#: Up to this many values, one search for each costs less than an index of all.
_FEW = 32
#: The last characters of a value in a text, in which the index looks for the start of another.
_OVERLAP = 64


def hidden_in(stored: Any, shown: Any) -> list[Any]:
    """The parts of a payload that no text may quote: those that viewers don't see.

    :param shown: the payload, in which ``HIDDEN`` may have replaced some parts. Those that are
        named like secrets need not be replaced
    """
    found, pairs, visited = [], [(stored, shown)], set()
    while pairs:
        stored, shown = pairs.pop()
        if type(shown) in (int, float) or (type(shown) is str and shown is not HIDDEN):
            continue
        if shown is HIDDEN or has_secret_type(shown):
            found.append(stored)
        elif shown is not None and id(shown) not in visited:
            visited.add(id(shown))  # an unpickled value may contain itself
            if isinstance(stored, str):  # what PostgreSQL would refuse is stored as text
                with suppress(ValueError):
                    pairs += _parts(json.loads(stored), shown)
            else:
                pairs += _parts(stored, shown)
    return found


def _parts(stored: Any, shown: Any) -> Iterable[tuple[Any, Any]]:
    match stored, shown:
        case dict(), dict():
            return [
                (stored.get(name), HIDDEN if is_secret(name, item) else item)
                for name, item in shown.items()
            ]
        case [_, value], [str() as name, item] if is_header(name) and is_secret(name, item):
            return [(value, HIDDEN)]
        case [*_], [*_]:
            return zip(stored, shown, strict=False)
    return _parts(fields, fields) if (fields := _fields_of(shown)) else ()


def has_secret_type(value: Any) -> bool:
    """Whether it is a ``SecretStr`` or the like, or such a type as Celery's JSON stores it."""
    if isinstance(value, dict):
        return "__value__" in value and "secret" in str(value.get("__type__")).lower()
    return hasattr(type(value), "get_secret_value")


def _fields_of(value: Any) -> dict[str, Any]:
    """The fields of a dataclass or a pydantic model, which only an unpickled call has."""
    cls = type(value)
    if dataclasses.is_dataclass(cls):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(cls)}
    return getattr(value, "__dict__", {}) if hasattr(cls, "model_dump") else {}


def texts_of(value: Any, around: tuple[int, ...] = ()) -> Iterator[str]:
    match value:
        case str():
            yield value
        case bytes():
            yield repr(value)[2:-1]
            yield value.decode(errors="replace")
        case bool() | None:
            return
        case int() | float():
            yield str(value)
        case {"__type__": "uuid", "__value__": {"hex": str() as digits}}:  # as Celery stores it
            yield digits
            with suppress(ValueError):
                yield str(UUID(digits))
        case {"__type__": str(), "__value__": str() as text}:
            yield text
        case _ if id(value) in around:
            return
        case list() | tuple() | dict():
            for item in value.values() if isinstance(value, dict) else value:
                yield from texts_of(item, (*around, id(value)))
        case _:
            inner = value.get_secret_value() if has_secret_type(value) else _fields_of(value)
            yield from texts_of(inner, (*around, id(value)))


class Values:
    """Texts to hide. Finding them takes time in proportion to their size plus that of the text."""

    def __init__(self, texts: Iterable[str] = ()) -> None:
        self.texts = set(texts)

    @cached_property
    def forms(self) -> set[str]:
        return {form for text in self.texts for form in _forms(text)}

    @cached_property
    def _lengths(self) -> dict[str, set[int]]:
        """Map the first 4, 8, 16 ... characters of each value to the lengths that can end there."""
        lengths: dict[str, set[int]] = {}
        for form in self.forms:
            size = SHORTEST
            while size <= len(form):
                ending = lengths.setdefault(form[:size], set())
                size *= 2
                if len(form) < size:
                    ending.add(len(form))
        return lengths

    def places_in(self, text: str) -> Iterator[tuple[int, int]]:
        """Yield the start and the end of each value in the text, in any order."""
        forms = self.forms
        if len(forms) <= _FEW:
            for form in forms:
                end = 0
                while len(form) >= SHORTEST and (start := text.find(form, end)) >= 0:
                    yield start, (end := start + len(form))
            return
        index, end = self._lengths, 0
        for start in range(len(text)):
            size, longest = SHORTEST, 0
            while start + _OVERLAP >= end and start + size <= len(text):
                if (lengths := index.get(text[start : start + size])) is None:
                    break
                found = (each for each in lengths if text[start : start + each] in forms)
                size, longest = size * 2, max(found, default=longest)
            if longest and start + longest > end:
                yield start, (end := start + longest)


def _forms(text: str) -> set[str]:
    """The text as it is, and as a traceback, JSON, a URL or a cache key has it."""
    if text.isascii() and text.isalnum():
        return {text}
    encoded = quote(text, safe="", errors="replace")
    forms = {text, encoded, encoded.replace("%20", "+")}
    # A logged request escapes a text twice, because it holds the repr() of the arguments.
    for escaped in _escaped(text) - {text}:
        forms |= {escaped, *_escaped(escaped)}
    # A short text must not be hidden everywhere because one of its forms is longer.
    return forms if len(text) >= SHORTEST else {text} - {""}


def _escaped(text: str) -> set[str]:
    """Return the text as Python, JSON and Celery's ``saferepr()`` write it between quotes."""
    beside_double_quote = repr(f'{text}"')[1:-2]  # only then does Python escape an apostrophe
    return {repr(text)[1:-1], beside_double_quote, json.dumps(text)[1:-1], text.replace("'", "\\'")}
