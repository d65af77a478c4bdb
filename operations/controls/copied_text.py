"""Compares a text that was copied from a list with the text that the list has printed.

On its way the list may have cut it, a browser has joined its lines, and a chat may have curled its
quotes.
"""

import re
from collections.abc import Callable

from operations.controls import bounded
from operations.kinds.value_text import STRAIGHT_QUOTES, spellings
from operations.observability.redaction import HIDDEN
from operations.observability.visible_text import visible_page

#: Ends a text that a list has cut.
CUT = "…"
_QUOTE = f"""['"{"".join(map(chr, STRAIGHT_QUOTES))}]"""
#: What a list prints instead of a hidden value or of a control character.
_REPLACED = re.compile(rf"{re.escape(HIDDEN)}|\\u[0-9a-f]{{4}}")
#: Milliseconds in which a text that looks like a mistake must be found.
LOOKUP_TIME = 5_000


def meant(text: str, is_found: Callable[[str], object]) -> list[str]:
    """Return the spelling to search for: curly quotes are straight ones, unless they are found.

    If the lookup takes too long, all that are not ruled out remain, the nearest to the text first.
    """
    left = spellings(text)
    if len(left) > 1:
        with bounded.suppress_timeout(), bounded.within(LOOKUP_TIME):
            while len(left) > 1 and not is_found(left[0]):
                del left[0]
            del left[1:]
    return left


def comparable(text: str) -> str:
    """Return what a printed text and its copy have in common."""
    return " ".join(visible_page(text).removesuffix(CUT).translate(STRAIGHT_QUOTES).split())


def pattern(text: str) -> str:
    """Return a regular expression for PostgreSQL that finds the stored original of a copy.

    A list may print a line break where the original has a colon, as between an error and its text.
    """

    def literally(part: str) -> str:
        words = (re.sub(_QUOTE, _QUOTE, re.escape(word)) for word in part.split(" "))
        return r":?[\s\u00a0]+".join(words)

    parts = _REPLACED.split(comparable(text))
    # A text that consists only of gaps must not find everything.
    return ".*".join(map(literally, parts)) if "".join(parts).strip() else re.escape(text)
