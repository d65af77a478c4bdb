"""Text from outside in the form in which people may safely see it."""

import re

from sekali.one_line import one_line

#: Control characters but for white space, and marks that turn the direction of a text.
_HIDDEN = re.compile(r"[\0-\x08\x0e-\x1f\x7f-\x9f\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]")


def visible_page(page: str) -> str:
    """Escape such characters in a whole page. Its own white space stays."""
    return _HIDDEN.sub(lambda found: f"\\u{ord(found[0]):04x}", page)


def visible(text: object) -> str:
    """Like ``one_line``, but line feeds stay."""
    return "\n".join(map(one_line, str(text).split("\n")))
