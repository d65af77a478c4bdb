"""Reads what an operator has typed for an argument, in every form and command.

The parameter's annotation decides the type, and then the type of its default. Without either, the
text means what it means in the notation of :mod:`~operations.definitions.value_text`.
"""

import builtins
import inspect
import re
import typing
from collections import abc
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from functools import cached_property
from itertools import cycle
from types import NoneType
from typing import Any
from uuid import UUID

from django import forms

from operations.definitions.printed_times import PrintedTime
from operations.definitions.signature import alternatives
from operations.definitions.value_text import parsed, plain, printed
from operations.observability.redaction import HIDDEN
from sekali.annotations import resolve

#: The types that a call can carry, as help texts and errors name them.
_NAMES: dict[Any, str] = {
    str: "text",
    int: "a whole number",
    float: "a number such as 2.5",
    bool: "True or False",
    list: "a list in square brackets",
    dict: 'a dict as {"name": value}',
    Decimal: "a decimal number such as 19.90",
    UUID: "a UUID",
    date: "a date such as 2026-12-27",
    datetime: "a date and time such as 2026-12-27 08:00",
    time: "a time such as 08:00",
    NoneType: "None",
}
#: The fields that make a value of each type from plain text.
FROM_TEXT: dict[Any, forms.Field] = {
    Decimal: forms.DecimalField(),
    UUID: forms.UUIDField(),
    date: forms.DateField(),
    datetime: PrintedTime(),
    time: forms.TimeField(),
}
_STORED_AS: dict[Any, type] = {
    **dict.fromkeys((tuple, set, frozenset, abc.Sequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((abc.Mapping, abc.MutableMapping), dict),
}
#: Matches the start of a list, a dict, a value such as ``Decimal("1")`` or a huge number. If such a
#: text can't be parsed, it is taken for a typo and not for a string.
_BROKEN = re.compile(
    r"""\s*+([\[{]++\s*+(["']|[-0-9., ]*+$)|[0-9]{4301}|\[{500}"""
    r"""|\[++\s*+([-0-9.]++|(?i:true|false|none|null))\s*+,(?![^][]*+\] \w)|\{[0-9]++: """
    r"""|\[*+(datetime\.)?(Decimal|UUID|date|datetime)\([-0-9"'])"""
)
_KNOWN = vars(builtins) | vars(typing) | {each.__name__: each for each in FROM_TEXT}


class Ambiguous(forms.ValidationError):
    def __init__(self, text: str, *readings: str) -> None:
        super().__init__(f"{text.strip()} could mean {' or '.join(readings)}. Enter one of these.")


def refuse_ambiguous(text: Any) -> None:
    """Reject a number or date that differs between countries, such as 1,234 or 03/04/2026."""
    text = str(text).strip()
    if re.fullmatch(r"[-+]?[0-9]+,[0-9]+", text):
        raise Ambiguous(text, text.replace(",", "."), text.replace(",", "").lstrip("0") or "0")
    if found := re.match(r"(0?[1-9]|1[0-2])([-/])(0?[1-9]|1[0-2])\2([0-9]{4}|[0-9]{2})\b", text):
        one, other, year = found[1].zfill(2), found[3].zfill(2), f"20{found[4]}"[-4:]
        if one != other:
            raise Ambiguous(found[0], f"{year}-{other}-{one}", f"{year}-{one}-{other}")


@dataclass(frozen=True)
class Reader:
    """Converts the text that an operator has typed to a value for one parameter.

    :param is_strict: True if ``hint`` is the parameter's annotation, which the value must fit.
        False if ``hint`` is only a guess, as from a default: ``limit=10`` may still get ``None`` or
        ``all``
    """

    hint: Any = Any
    is_strict: bool = True

    @classmethod
    def of(cls, parameter: inspect.Parameter | None, function: Any = None) -> Reader:
        """Return the reader for a function's parameter. For ``*args``, it reads the whole list."""
        if parameter is None:
            return cls()
        hint = _resolved(parameter.annotation, function)
        if parameter.kind == parameter.VAR_POSITIONAL:
            return cls(list[hint])  # type: ignore[valid-type]
        if parameter.kind == parameter.VAR_KEYWORD:
            return cls(dict[str, hint])  # type: ignore[valid-type]
        if cls(hint).types:
            return cls(typing.Optional[hint] if parameter.default is None else hint)  # noqa: UP045
        members = list(alternatives(hint))
        if Decimal in members and float not in members and str not in members:
            # The union has Decimal and a class that can't be typed in. Read 19.90 as a Decimal, but
            # allow other values too.
            return cls(Decimal | int, is_strict=False)
        return cls.like(parameter.default)

    @classmethod
    def like(cls, value: Any) -> Reader:
        """Return a reader that takes its type from an example value, such as a default."""
        return cls(Any if value is None else type(value), is_strict=False)

    def or_like(self, old: Any) -> Reader:
        """Return the reader for editing ``old``, whose type applies if the parameter has none."""
        if self == Reader.like("") and type(old) in (int, float, bool):
            # The default is a text, as in customer="all", but the call has a value such as 4711. So
            # don't read typed digits as text.
            return Reader()
        if self == Reader.like(0) and isinstance(old, Decimal):
            return self.like(old)  # keep a Decimal, even with a default such as amount=0
        if self.types:
            return self
        if isinstance(old, str):  # digits stay text, but True, None and int("7") mean what they say
            return Reader(str | bool, is_strict=False)
        return self.like(old)

    @cached_property
    def types(self) -> dict[Any, Any]:
        """Maps each allowed type to the annotations of its items. Empty if any type is allowed."""
        found: dict[Any, Any] = {}
        for each in alternatives(self.hint):
            origin, inner = typing.get_origin(each) or each, typing.get_args(each)
            if origin is typing.Literal:
                found |= dict.fromkeys(map(type, inner), (Any,))
            elif hasattr(each, "__supertype__"):  # a NewType
                found |= Reader(each.__supertype__).types or {Any: Any}
            elif isinstance(origin, type) and issubclass(origin, str):  # such as TextChoices
                found[str] = [Any]
            else:
                cls = _STORED_AS.get(origin, origin) if isinstance(origin, type) else Any
                items = [item for item in inner[cls is dict :] if item is not ...]
                found[cls] = items if items and cls not in found else [Any]
        return found if found.keys() <= _NAMES.keys() else {}

    @property
    def help_text(self) -> str:
        names = ", or ".join(_NAMES[each] for each in self.types)
        return f"Enter {names}." if names else 'Any value: 7 is a number, and "7" is text.'

    def read(self, text: str) -> Any:
        """Return the value that the typed text stands for.

        :raises forms.ValidationError: the text is no value of this type, or is ambiguous
        """
        value = parsed(text)
        takes_words = not self.is_strict and self.types.keys() & {int, float}
        may_be_text = str in self.types or (takes_words and any(map(str.isalpha, text)))
        if value is text and self.types and not may_be_text:
            return self._converted(text)
        if value is text:
            if list(self.types) not in ([str], [str, NoneType]) and _BROKEN.match(text):
                raise forms.ValidationError("Correct this value, or put a text in quotes.")
            return text
        # True for a bare number or boolean, but not for one with an explicit type, like int("7").
        is_scalar = type(value) in (int, float, bool) and "(" not in text
        if self.is_strict:
            digits = text.strip() if is_scalar else parsed(text, as_digits=True)
            return self._fitted(value, digits, text)
        if is_scalar and type(value) is not bool and self.types.keys() & {str, Decimal}:
            with suppress(forms.ValidationError):
                return self._fitted(value, text.strip(), text)
        return value

    def _fitted(self, value: Any, digits: Any, typed: str | None = None) -> Any:
        """Convert a parsed value, including its items, to the parameter's type.

        :param digits: the same value, with its fractional numbers as text
        :param typed: the text that was typed, or None for an item of a list or dict
        """
        types, cls = self.types, type(value)
        if not types or value == HIDDEN:
            return value
        if cls is list and cls in types:
            return list(map(Reader._fitted, cycle(map(Reader, types[cls])), value, digits))
        if cls is dict and cls in types:
            items = map(
                Reader(types[cls][0])._fitted, value.values(), digits.values(), strict=False
            )
            return dict(zip(value, items, strict=True))
        if cls in types or (cls is int and float in types):
            return value
        if typed is None or str not in types:
            return self._converted(str(digits) if cls is float else plain(value))
        if cls in (int, float) and Decimal in types:
            raise Ambiguous(typed, printed(Decimal(digits)), printed(typed))
        return plain(value) if cls in FROM_TEXT else typed

    def _converted(self, text: str) -> Any:
        if text == HIDDEN:
            return text
        if bool in self.types and text.strip().lower() in ("true", "false"):
            return text.strip().lower() == "true"
        if self.types.keys() & {int, float, Decimal, date, datetime}:
            refuse_ambiguous(text)
        readings = []
        for cls in filter(FROM_TEXT.__contains__, self.types):
            with suppress(forms.ValidationError):
                readings.append(FROM_TEXT[cls].clean(text))
        if len(readings) > 1:
            raise Ambiguous(text, *map(printed, readings))
        if not readings:
            way_out = "" if self.is_strict else " For a text, use quotes."
            raise forms.ValidationError(self.help_text + way_out)
        return readings[0]


def _resolved(written: Any, function: Any) -> Any:
    """Evaluate an annotation, even one whose names are imported under ``TYPE_CHECKING``."""
    with suppress(Exception):  # evaluating a string annotation may raise anything
        return resolve(written, getattr(inspect.unwrap(function), "__globals__", {}))
    with suppress(Exception):
        text = re.sub(r"\w+\.", "", getattr(written, "__forward_arg__", written))
        return resolve(text, {name: _KNOWN.get(name, Any) for name in re.findall(r"\w+", text)})
    return Any
