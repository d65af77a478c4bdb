"""Writes a JSON document in one form, whatever its spacing, order of members and number format.

Stored fingerprints depend on each character of that form. It is what ``json.dumps()`` writes if
an object is ``{"object": [[name, value], ...]}``, sorted by name, and a number is
``{"number": [digits, power of ten]}``. Those values would need ten times the memory of the parsed
document, so they are never built, and the text is written in pieces.
"""

import json
from collections.abc import Callable, Iterator
from json.encoder import encode_basestring_ascii
from operator import itemgetter
from typing import Any

#: A piece of text is yielded once more than this many values and brackets have been collected.
_PIECE = 2048
_ZERO = '{"number": ["0", 0]}'
_name_of = itemgetter(0)

# An object becomes a tuple of its members, since a name may occur twice. A fraction stays text,
# since a float would round it. That text is in bytes, which tells it from a string.
_DECODER = json.JSONDecoder(object_pairs_hook=tuple, parse_float=str.encode)
_LONG_INTEGERS = json.JSONDecoder(
    object_pairs_hook=tuple, parse_float=str.encode, parse_int=str.encode
)


def pieces(document: bytes) -> Iterator[str]:
    """Yield the canonical text, which is ASCII.

    :raises ValueError: the document is not JSON in UTF-8
    :raises RecursionError: it is nested too deeply. Either error may follow some pieces
    """
    # Walk the document with an explicit stack. The JSON parser accepts nesting so deep that a
    # recursive function would exceed Python's recursion limit.
    written: list[str] = []
    write = written.append
    enclosing: list[tuple[Iterator[Any], bool, int]] = []
    items: Iterator[Any] = iter([_parse(document.decode())])
    is_object, depth, deepest, separator = False, 0, 0, ""
    while True:
        for item in items:
            if len(written) > _PIECE:
                yield "".join(written)
                written.clear()
            if is_object:
                name, value = item
                write(f"{separator}[{encode_basestring_ascii(name)}, ")
                separator = "], "
            else:
                value = item
                write(separator)
                separator = ", "
            if scalar := _SCALARS.get(type(value)):
                write(scalar(value))
            elif not value:
                write('{"object": []}' if type(value) is tuple else "[]")
            else:
                enclosing.append((items, is_object, depth))
                is_object, separator = type(value) is tuple, ""
                items = iter(sorted(value, key=_name_of) if is_object else value)
                write('{"object": [' if is_object else "[")
                depth += 3 if is_object else 1
                deepest = max(deepest, depth)
                break
        else:
            if not enclosing:
                break
            write("]]}" if is_object else "]")
            items, is_object, depth = enclosing.pop()
            separator = "], " if is_object else ", "
    _check_depth(deepest)
    yield "".join(written)


def _parse(text: str) -> Any:
    try:
        return _DECODER.decode(text)
    except json.JSONDecodeError:
        raise
    except ValueError:  # An integer has more digits than ``int()`` takes.
        return _LONG_INTEGERS.decode(text)


def _check_depth(depth: int) -> None:
    """Raise ``RecursionError`` if ``json.dumps()`` would at this depth of nesting.

    Such a body is then compared by its bytes, as the fingerprints that are already stored expect.
    """
    nested: list[Any] = []
    for _ in range(depth):
        nested = [nested]
    json.dumps(nested)


def _integer(value: int) -> str:
    if value % 10:
        return f'{{"number": ["{value}", 0]}}'
    text = str(value)
    significant = text.rstrip("0")
    return f'{{"number": ["{significant}", {len(text) - len(significant)}]}}' if value else _ZERO


def _number(spelling: bytes) -> str:
    """Return a number's canonical text, which is the same for ``1``, ``1.0`` and ``10e-1``."""
    mantissa, _, exponent = spelling.decode().lower().partition("e")
    whole, _, fraction = mantissa.partition(".")
    digits = (whole + fraction).lstrip("-0")
    significant = digits.rstrip("0")
    power = len(digits) - len(significant) - len(fraction)
    if exponent:
        power += int(exponent)
    sign = "-" if whole[0] == "-" else ""
    return f'{{"number": ["{sign}{significant}", {power}]}}' if significant else _ZERO


_SCALARS: dict[type, Callable[[Any], str]] = {
    int: _integer,
    bytes: _number,
    str: encode_basestring_ascii,
    bool: {True: "true", False: "false"}.__getitem__,
    type(None): {None: "null"}.__getitem__,
    float: json.dumps,  # NaN and the infinities
}
