"""Compares a text that an operator has copied from a list with the original text.

The copy may differ: the list may have truncated the text, a browser may have joined its lines, and
a chat program may have made its quotes curly.
"""

import re
from collections.abc import Callable

from operations.definitions.value_text import STRAIGHT_QUOTES, spellings
from operations.observability.redaction import HIDDEN
from operations.observability.visible_text import visible_page
from operations.operators.search import bounded

#: The character at the end of a text that a list has truncated.
CUT = "…"
_QUOTE = f"""['"{"".join(map(chr, STRAIGHT_QUOTES))}]"""
#: What a list prints instead of a hidden value or of a control character.
_REPLACED = re.compile(rf"{re.escape(HIDDEN)}|\\u[0-9a-f]{{4}}")
#: The time limit, in milliseconds, for checking whether a seemingly mistyped text is really stored.
LOOKUP_TIME = 5_000


def meant(text: str, is_found: Callable[[str], object]) -> list[str]:
    """Return the spelling to search for: the text as typed if found, else with straight quotes.

    If the lookup times out, return all spellings that aren't ruled out, the closest first.
    """
    left = spellings(text)
    if len(left) > 1:
        with bounded.suppress_timeout(), bounded.within(LOOKUP_TIME):
            while len(left) > 1 and not is_found(left[0]):
                del left[0]
            del left[1:]
    return left


def comparable(text: str) -> str:
    """Normalize quotes and whitespace and drop a final "…", so that a copy equals its original."""
    return " ".join(visible_page(text).removesuffix(CUT).translate(STRAIGHT_QUOTES).split())


def pattern(text: str) -> str:
    """Return a regular expression for PostgreSQL that finds the stored original of a copy.

    A list may print a line break where the original has a colon, as between an error and its text.
    """

    def literally(part: str) -> str:
        words = (re.sub(_QUOTE, _QUOTE, re.escape(word)) for word in part.split(" "))
        return r":?[\s\u00a0]+".join(words)

    parts = _REPLACED.split(comparable(text))
    # Match a text literally if it has only placeholders, because ``.*`` would find everything.
    return ".*".join(map(literally, parts)) if "".join(parts).strip() else re.escape(text)
