"""How pages and commands write a value, so that an operator can type it back.

The notation is JSON with Python's words: ``[True, None, "a", Decimal("19.90")]``. JSON's own
words and Python's single quotes are read too.
"""

import ast
import base64
import json
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any
from uuid import UUID

from operations.observability.redaction import HIDDEN

#: The types that Celery's JSON stores in an object with ``__type__``, by their written names.
_TYPES: dict[str, Callable[[str], Any]] = {
    "datetime": datetime.fromisoformat,
    "date": lambda text: datetime.fromisoformat(text).date(),
    "time": time.fromisoformat,
    "Decimal": Decimal,
    "UUID": UUID,
    "bytes": str.encode,
    "base64": base64.b64decode,
    "float": float,
    "int": int,
}
_NAMES = {name.lower(): name for name in _TYPES}
_WORDS = {"true": "True", "false": "False", "null": "None"}
_JSON_WORDS = {python: word for word, python in _WORDS.items()}

_QUOTED = r'"(?:[^"\\]++|\\.)*+"'
_STRING = rf"{_QUOTED}|'(?:[^'\\]++|\\.)*+'"
_IN_JSON = re.compile(
    rf'\{{"__type__": "({"|".join(_NAMES)})", "__value__": ({_QUOTED})\}}'
    rf"|{_QUOTED}|true|false|null|NaN|-?Infinity"
)
# Matches the tokens of a typed value. An unclosed quote matches the rest of the text, so that the
# text is scanned only once.
_IN_TEXT = re.compile(
    rf"""({"|".join(_TYPES)})\(({_STRING})\)|({_STRING})|["'].*|\w+|[][{{}}]""", re.DOTALL
)
#: The nesting limit for parsed values. Copying or printing a deeper one could exhaust the stack.
_DEEPEST = 500
_STEPS = {"[": 1, "{": 1, "]": -1, "}": -1}
_UNREADABLE = ValueError, ArithmeticError, SyntaxError, RecursionError

_DOUBLE_QUOTES = str.maketrans("“”„«»", '"' * 5)
#: For ``str.translate()``: undoes what phones, chats and word processors do to quotes.
STRAIGHT_QUOTES = _DOUBLE_QUOTES | str.maketrans("\u2018\u2019\u201a", "'" * 3)


def printed(value: Any) -> str:
    """Format a value, or its stored JSON, as in ``[True, Decimal("19.90")]``."""
    if value == HIDDEN:
        return HIDDEN

    def in_python(token: re.Match[str]) -> str:
        if token[1]:
            return f"{_NAMES[token[1]]}({token[2]})"
        if token[0].endswith(("NaN", "Infinity")):
            return f'float("{token[0]}")'
        return _WORDS.get(token[0], token[0])

    text = json.dumps(loaded(value), ensure_ascii=False, default=_marked)
    # Escape repeated spaces and unprintable characters, which a web page would collapse, hide or
    # reject.
    text = _IN_JSON.sub(in_python, text).replace("  ", " \\u0020")
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else json.dumps(each)[1:-1] for each in text)


def plain(value: Any) -> str:
    """Write a value without its type: a text has no quotes, and a date is ``2026-12-27``."""
    if isinstance(value, date | time | Decimal | UUID | bytes):
        value = _marked(value)
    match value:
        case (str() as text) | {"__type__": str(), "__value__": str() as text}:
            return text
    return json.dumps(value, ensure_ascii=False, default=plain)


def parsed(text: str, *, as_digits: bool = False) -> Any:
    """Parse the notation of :func:`printed`. If that fails, return the same object ``text``.

    :param as_digits: keep fractional numbers as text, because a float would round them
    """
    depth = 0

    def in_json(token: re.Match[str]) -> str:
        nonlocal depth
        if (depth := depth + _STEPS.get(token[0], 0)) >= _DEEPEST:
            raise RecursionError
        if not (string := token[2] or token[3]):
            return _JSON_WORDS.get(token[0], token[0])
        if string[0] == "'":
            string = json.dumps(ast.literal_eval(string))
        return (
            f'{{"__type__": "{token[1].lower()}", "__value__": {string}}}' if token[1] else string
        )

    if text.strip() not in ("NaN", "Infinity", "-Infinity"):
        with suppress(*_UNREADABLE):
            source = _IN_TEXT.sub(in_json, text)
            return json.loads(source, object_hook=_typed, parse_float=str if as_digits else None)
    return text


def straightened(text: str) -> str:
    """Replace curly quotes by straight ones if the text can be parsed only then, as with [“a”].

    Any other text stays as it is, and so does a curly apostrophe between double quotes.
    """
    return next((each for each in spellings(text) if parsed(each) is not each), text)


def spellings(text: str) -> list[str]:
    """Return the text, then with straight double quotes, then with all straight, each only once."""
    tables = _DOUBLE_QUOTES, STRAIGHT_QUOTES
    return list(dict.fromkeys([text, *map(text.translate, tables)]))


def loaded(data: Any) -> Any:
    """Return the value that a call stores as this JSON data.

    An object for a type that the project has registered stays as it is, since decoding it would
    run the project's code.
    """

    def leniently(item: dict[str, Any]) -> Any:
        with suppress(*_UNREADABLE):
            return _typed(item)
        return item

    if not isinstance(data, dict | list):
        return data
    return json.loads(json.dumps(data, default=_marked), object_hook=leniently)


def _typed(item: dict[str, Any]) -> Any:
    match item:
        case {"__type__": str() as name, "__value__": {"hex": str() as text} | (str() as text)} if (
            name in _NAMES and len(item) == 2
        ):
            return _TYPES[_NAMES[name]](text)
    return item


def _marked(value: Any) -> dict[str, str]:
    name = type(value).__name__.lower()
    if not isinstance(value, bytes):
        text = value.isoformat() if isinstance(value, date | time) else str(value)
    elif value.decode(errors="ignore").encode() == value:
        text = value.decode()
    else:
        name, text = "base64", base64.b64encode(value).decode()
    return {"__type__": name, "__value__": text}
