"""Splits a list of values as spreadsheets, shells and query tools write it."""

import re

#: The characters to strip: whitespace, including no-break and zero-width spaces, and the byte order
#: mark.
PADDING = " \t\r\n\u00a0\u202f\u200b\u3000\ufeff"
#: Sets of separators, each as the inside of a regular expression's character class.
LINES = r"\r\n\v\x85\u2028\u2029"
CELLS = rf"{LINES}\t,;"
WORDS = rf"{CELLS}\s"
_QUOTES = "\"'`“”\u2018\u2019"
#: An item in quotes. Only double quotes may span lines, since a single one may be an apostrophe.
QUOTED = r""""[^"]*"|["“”][^"“”]*["“”]|['`\u2018\u2019][^'`\u2018\u2019\r\n]*['`\u2018\u2019]"""
#: A number whose digits are grouped by narrow or no-break spaces, which nobody types between ids.
SPACED_NUMBER = r"[0-9]{1,3}(?:[\u00a0\u2007-\u200a\u202f][0-9]{3})+"
_ANY_UUID = re.compile("[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
#: A UUID that is not a part of a longer id, such as "refund/<uuid>" or "<uuid>-2".
_UUID = (
    rf"(?i)(?<![^{WORDS}{PADDING}{_QUOTES}(<{{\[])(?<!\w[(<{{]){_ANY_UUID.pattern}"
    rf"(?=[.:!?]*(?:[{WORDS}{PADDING}{_QUOTES})>}}\]]|$))"
)


class Unclear(ValueError):
    """A text has several readings, of which the wrong one would select other things."""


def split(text: str, separators: str = WORDS) -> list[str]:
    """Return the items, without padding, quotes and the list's brackets. Quoted ones stay whole."""
    text = text.strip(PADDING)
    if text[:1] + text[-1:] in ("()", "[]", "{}"):
        text = text[1:-1]
    quoted = rf"({QUOTED})(?=[{PADDING}]*(?:[{separators}]|$))"
    found = re.findall(rf"{quoted}|([^{separators}{PADDING}][^{separators}]*)", text)
    return [item for in_quotes, bare in found if (item := in_quotes[1:-1] or bare.strip(PADDING))]


def uuids_in(text: str) -> list[str]:
    """Return the UUIDs in a log line, a shell's output or a sentence, as they are written."""
    return re.findall(_UUID, text)


def split_plainly(text: str) -> list[str]:
    """Split only at commas and whitespace, since an id may contain any other character."""
    return text.replace(",", " ").split()


def without_header(text: str) -> str:
    """Drop the header of a column of numbers, which is a first line of words without a digit.

    A shell or a search box turns line ends into blanks. Only "id" counts as a header then.
    """
    header = rf'"?(?:[^\W\d][^0-9{CELLS}]*+[,;\t]*[{LINES}]|(?i:id)"?\s)'
    return re.sub(rf"\A{header}", "", text.strip(PADDING))


def refuse_columns(text: str, separators: str) -> None:
    """Raise :class:`Unclear` for several rows of several cells, unless they are in brackets.

    A tab always separates cells, and each of ``separators`` does if every row has it.
    """
    rows = [row for line in text.splitlines() if (row := line.strip(PADDING))]
    if len(rows) < 2 or rows[0][0] + rows[-1][-1] in ("()", "[]"):
        return
    between = "\t" + "".join(each for each in separators if all(each in row for row in rows))
    if any(len(split(row, between)) > 1 for row in rows):
        raise Unclear("This has several columns. Enter one column, or a list such as FIRST,SECOND.")
