"""Escapes invisible characters in untrusted text, so that it can be shown safely."""

import re

from sekali.one_line import one_line

#: Matches control characters other than white space, and marks that change the direction of text.
_HIDDEN = re.compile(r"[\0-\x08\x0e-\x1f\x7f-\x9f\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]")


def visible_page(page: str) -> str:
    """Escape control characters and direction marks in a whole HTML page, but not white space."""
    return _HIDDEN.sub(lambda found: f"\\u{ord(found[0]):04x}", page)


def visible(text: object) -> str:
    """Escape every unprintable character except line feeds."""
    return "\n".join(map(one_line, str(text).split("\n")))
