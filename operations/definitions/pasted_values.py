"""Reads an argument that was pasted from a spreadsheet, a query's result or a chat.

Such a text may end in a newline, say ``FALSE``, have curly quotes, or be a list without brackets.
If it could also be meant literally, a form asks the user. A command keeps the text and warns,
because it cannot ask.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django import forms

from operations.definitions import pasted_lists
from operations.definitions.value_reader import Ambiguous
from operations.definitions.value_text import parsed, printed, straightened

#: One word with a digit or an @, such as a number, a code, a UUID or an email address.
_IDENTIFIER = re.compile(r"(?=.*[0-9@])[-+.@#\w]+")
_WITH_THOUSANDS = re.compile(r"(?<![0-9])[0-9]{1,3}[, ][0-9]{3}(?![0-9])")
#: What ``_tried()`` returns for a text that the parameter does not accept.
_REFUSED = object()


@dataclass(frozen=True)
class PastedValues:
    """Reads what was typed or pasted for one parameter.

    :param read_exactly: returns the value of a text as it stands
    :param fits: whether the parameter accepts a value that ``read_exactly`` has returned
    :param warn: takes a command's warning, which quotes no value since that may be a secret.
        None in a form
    """

    read_exactly: Callable[[str], Any]
    fits: Callable[[Any], bool] = lambda _value: True
    warn: Callable[[str], None] | None = None

    def read(self, text: str) -> Any:
        """Return the value that the text stands for.

        :raises forms.ValidationError: the text is no value of the parameter, or is ambiguous
        """
        cell = text.strip(pasted_lists.PADDING)
        if cell.lower() in ("true", "false"):
            flag = self._tried(cell.lower())
            if isinstance(flag, bool):
                return flag
        if cell != text and "\n" not in cell:
            text = self._without_padding(text, cell)
        value = self._tried(text)
        if value is _REFUSED:
            text = straightened(text)
            items = self._read_list(cell) if self._tried(text) is _REFUSED else None
            return items or self.read_exactly(text)
        if value == text:
            self._check_that_text_is_meant(text, cell)
        return value

    def _tried(self, text: str) -> Any:
        try:
            value = self.read_exactly(text)
        except forms.ValidationError:
            return _REFUSED
        return value if self.fits(value) else _REFUSED

    def _without_padding(self, text: str, cell: str) -> str:
        if self.warn is None:
            if not cell:
                raise forms.ValidationError("Clear this field, or put its white space in quotes.")
            return cell
        is_windows_line = cell and text in (f"{cell}\r", f"{cell}\r\n")
        if is_windows_line or self._tried(text) != text:
            return cell or text
        self.warn("The text keeps the white space around it. If that is meant, put it in quotes.")
        return text

    def _may_be_one_number(self, cell: str) -> bool:
        """Return whether a comma or space could be part of a number, as in 1,234 or 19,90."""
        if _WITH_THOUSANDS.search(cell):
            return True
        return bool(re.search("[0-9],[0-9]", cell) and self._as_list(["0.5"]))

    def _read_list(self, cell: str) -> list[Any] | None:
        """Read a row or a column. A header is left out only if the parameter can't take it."""
        items = _items_in(cell)
        has_header = pasted_lists.without_header(cell) != cell and all(
            map(_IDENTIFIER.fullmatch, items[1:])
        )
        whole = self._as_list(items)
        values = whole or (self._as_list(items[1:]) if has_header else None)
        if values or self._tried("[]") == []:
            _refuse_unclear(cell, items)
        if self._may_be_one_number(cell):
            return None
        if values and has_header and self.warn:
            fate = "but is passed as an item" if whole else "and is left out"
            self.warn(f"The first line looks like a header, {fate}.")
        return values

    def _as_list(self, items: list[str]) -> list[Any] | None:
        """Read the items as numbers, or else as texts. None if the parameter takes neither."""
        for spelled in (items, map(printed, items)) if items else ():
            value = self._tried(f"[{', '.join(spelled)}]")
            if isinstance(value, list) and len(value) == len(items):
                return value
        return None

    def _check_that_text_is_meant(self, text: str, cell: str) -> None:
        items = [] if '"' in cell else _items_in(cell)
        if len(items) > 2 and not _IDENTIFIER.fullmatch(items[0]):
            del items[0]  # drop what seems to be a column's heading
        as_list = self._as_list(items) if all(map(_IDENTIFIER.fullmatch, items)) else None
        if as_list:
            readings, looks_like = [printed(as_list)], "a list, which is written as [1, 2]"
            if re.fullmatch("-?[0-9]+,[0-9]+", cell):
                readings.append(cell.replace(",", "."))
        elif straightened(cell) != cell:
            readings, looks_like = (
                [straightened(cell)],
                "a value whose curly quotes should be straight",
            )
        elif cell == "NULL" and self._tried("None") is None:
            readings, looks_like = ["None"], "a missing value, which is written as None"
        else:
            return
        if self.warn is None:
            raise Ambiguous("This", *readings, printed(text))
        self.warn(f"This is passed as text, but looks like {looks_like}. Put a text in quotes.")


def _refuse_unclear(cell: str, items: list[str]) -> None:
    """Raise ``ValidationError`` if a list has several columns, or a number with grouped digits."""
    # A comma makes no column in "Smith, Ada", or in a list that continues on the next line.
    parts = (part for item in items[1:] if "," in item for part in pasted_lists.split(item, ","))
    has_prose = not all(map(_IDENTIFIER.fullmatch, parts))
    has_other_commas = has_prose or re.match(r"[^\r\n]*, *[\r\n]", cell)
    try:
        pasted_lists.refuse_columns(cell, ";" if has_other_commas else ",;")
        for item in pasted_lists.split(cell, pasted_lists.CELLS):
            if re.fullmatch(pasted_lists.SPACED_NUMBER, item):  # the value may be a secret
                raise pasted_lists.Unclear("Write each number without a thousands separator.")
    except pasted_lists.Unclear as error:
        raise forms.ValidationError(str(error)) from error


def _items_in(cell: str) -> list[str]:
    """Split a pasted column, row or list of ids into items. Return ``[]`` for fewer than two."""
    if parsed(cell) is not cell:
        return []
    is_digits = re.fullmatch(r"[(\[]?[0-9 ]+[])]?", cell)
    items = pasted_lists.split(cell, pasted_lists.WORDS if is_digits else pasted_lists.CELLS)
    are_quoted = not re.search(r"\w", re.sub(pasted_lists.QUOTED, "", cell))
    if not (are_quoted or all(map(_IDENTIFIER.fullmatch, items))):
        # Don't split "Smith, Ada" at its comma, but drop a comma at either end of a line.
        items = pasted_lists.split(re.sub(r"(?m)^ *,|, *(?=[\t\r]|$)", "", cell), r"\t\r\n")
    is_json_with_typo = cell.startswith("{") or re.search(r'[][{}"]', "".join(items))
    return items if len(items) > 1 and not is_json_with_typo else []
