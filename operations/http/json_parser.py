"""A strict JSON parser for request bodies.

The parser rejects what two parsers may read differently, such as a member that appears twice, and
what PostgreSQL cannot store.
"""

import json
import math
from collections.abc import Iterator, Mapping
from typing import IO, Any

from rest_framework.exceptions import ParseError, UnsupportedMediaType
from rest_framework.parsers import BaseParser

#: The most levels of nested arrays and objects, including the outermost.
MAX_DEPTH = 64
#: The most digits of an integer. No field needs that many, and they are still quick to parse.
MAX_DIGITS = 100

#: The charsets that ``Content-Type`` may name, although the body must be UTF-8. Some clients name
#: one of these whatever they send, and ASCII is the same in all of them.
_CHARSETS = frozenset(
    (
        *("utf-8", "utf8", "us-ascii", "ascii", "iso-8859-1", "iso8859-1", "iso_8859-1", "latin-1"),
        *("latin1", "iso-8859-15", "windows-1252", "cp1252"),
    )
)


class StrictJSONParser(BaseParser):
    """Reads a JSON object in UTF-8."""

    media_type = "application/json"

    def parse(
        self,
        stream: IO[Any],
        media_type: str | None = None,
        _parser_context: Mapping[str, Any] | None = None,
    ) -> dict[str, Any]:
        """Return the JSON object in the body.

        :raises UnsupportedMediaType: the content type is not JSON in UTF-8
        :raises ParseError: see :func:`load`
        """
        media_type = media_type or self.media_type
        if not _is_json(media_type):
            raise UnsupportedMediaType(media_type)
        body = stream.read()
        if "charset" in media_type.lower() and not _is_utf8(body):
            raise UnsupportedMediaType(media_type)
        return load(body)


def _is_json(media_type: str) -> bool:
    # Compare the media type here, because DRF accepts wildcards, which belong only in Accept.
    name, *parameters = (part.strip().lower() for part in media_type.split(";"))
    # Ignore the empty parameter that a trailing semicolon leaves.
    charsets = [parameter for parameter in parameters if parameter]
    return (
        name == StrictJSONParser.media_type
        and len(charsets) <= 1
        and all(
            charset.startswith("charset=") and charset[8:].strip('"') in _CHARSETS
            for charset in charsets
        )
    )


def _is_utf8(body: bytes) -> bool:
    try:
        body.decode("utf-8")
    except UnicodeDecodeError:
        return False
    return True


def load(raw: bytes) -> dict[str, Any]:
    """Read a JSON object.

    :raises ParseError: the text is not a JSON object, is ambiguous, or cannot be stored
    """
    try:
        value = json.loads(
            raw.decode("utf-8-sig"),  # editors on Windows add a byte order mark
            object_pairs_hook=_object,
            parse_int=_whole,
            parse_float=_finite,
            parse_constant=_constant,
        )
    except UnicodeDecodeError as error:
        raise ParseError("The body is not UTF-8. Send JSON in UTF-8.") from error
    except json.JSONDecodeError as error:
        where = f"line {error.lineno} column {error.colno}"
        raise ParseError(f"The body is not JSON: {error.msg} at {where}.") from error
    except RecursionError as error:
        raise ParseError(_TOO_DEEP) from error
    if not isinstance(value, dict):
        raise ParseError("The body must be a JSON object.")
    for text in _texts(value):
        _check_text(text)
    return value


_TOO_DEEP = f"The body is nested deeper than {MAX_DEPTH} levels. Reduce the nesting."


def _object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    made = dict(members)
    if len(made) != len(members):
        seen: set[str] = set()
        for name, _ in members:
            if name in seen:
                raise ParseError(
                    f"The field {_shown(name)} appears twice in one object. Send it only once."
                )
            seen.add(name)
    return made


def _whole(digits: str) -> int:
    if len(digits) > MAX_DIGITS:
        raise ParseError(f"A number has more than {MAX_DIGITS} digits.")
    return int(digits)


def _finite(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ParseError(f"The number {_shown(text)} is too large.")
    return number


def _constant(name: str) -> float:
    raise ParseError(f"{name} is not a number in JSON.")


def _texts(value: Any) -> Iterator[str]:
    """Yield all strings and member names.

    :raises ParseError: the value is nested too deep
    """
    # Use an explicit stack, since a deep body would exceed Python's recursion limit.
    stack = [(value, 1)]
    while stack:
        item, depth = stack.pop()
        if isinstance(item, str):
            yield item
        elif isinstance(item, dict | list):
            if depth > MAX_DEPTH:
                raise ParseError(_TOO_DEEP)
            if isinstance(item, dict):
                yield from item
                item = item.values()
            stack += [(inner, depth + 1) for inner in item]


def _check_text(text: str) -> None:
    if "\x00" in text:
        raise ParseError("A string contains the character NUL.")
    if not text.isascii() and any("\ud800" <= character <= "\udfff" for character in text):
        raise ParseError("A string contains half of a surrogate pair.")


def _shown(text: str) -> str:
    return json.dumps(text if len(text) <= 50 else text[:50] + "…")
