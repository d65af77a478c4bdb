"""Assembles the main statements of ``operations.store`` for ``docs/statements.sql``."""

import re
import textwrap
from pkgutil import resolve_name

_HEADER = """\
-- The statements that accept, claim, settle and rescue a call. schema.sql has their tables.
-- `make schema` generates this file from operations/store, whose comments explain each part.
-- It is for reading. %(name)s is a parameter, and `o` is usually the call's row.
"""
#: The purpose of each statement, by its section and its place in ``operations.store``.
SECTIONS = {
    "Accept": {
        "accepting.acceptance:ACCEPT": (
            "Stores any call with its key. Shorter variants are left out here."
        ),
        "accepting.acceptance:JOIN_UNIQUE": (
            "Merges a call into a waiting one with the same unique value."
        ),
        "accepting.acceptance:DEBOUNCE": (
            "Gives a waiting debounced call new arguments and a later start."
        ),
    },
    "Claim": {
        "claiming.next_up:CLAIM": (
            "Marks one call as running under a new epoch, if the call may start."
        ),
        "claiming.next_up:CLAIM_NEW": "The same for an ordinary task's first attempt.",
        "claiming.batches:CLAIM": "Claims the calls of a batch.",
        "claiming.claims:FENCE": "Checks that the worker still has its claim, before a commit.",
    },
    "Settle": {
        "ending.settlement:SETTLE": "Stores a success, refusal or retry, unless the claim is lost.",
        "ending.settlement:SETTLE_DEAD": "Stores a final failure together with its dead letter.",
    },
    "Rescue": {
        "ending.rescue:RESCUE": "Makes the calls of a lost worker pending again, or dead.",
        "ending.rescue:RETURN_CLAIMS": (
            "Takes back the calls of a stopped worker, and counts no loss."
        ),
    },
}
_LITERAL = re.compile("'[^']*'")


def sql_of(path: str) -> str:
    return resolve_name(f"operations.store.{path}")


def text() -> str:
    parts = [_HEADER]
    for title, statements in SECTIONS.items():
        parts.append(f"-- {title} ".ljust(100, "=") + "\n")
        for path, purpose in statements.items():
            about = [path.replace(".", "/").replace(":", ".py: "), *textwrap.wrap(purpose, 97)]
            parts.append("".join(f"-- {line}\n" for line in about) + f"{laid_out(sql_of(path))};\n")
    return "\n".join(parts)


def laid_out(sql: str) -> str:
    """Indent by parentheses and CASE, since each fragment has brought its own indentation."""
    lines, opened_at = [], []
    # Hide the blanks in literals, so that no line breaks there.
    for line in _LITERAL.sub(lambda found: found[0].replace(" ", "\0"), sql).splitlines():
        line = " ".join(line.split())  # noqa: PLW2901
        is_closing = re.match(r"\)|END\b", line)
        level = opened_at[-1] + (not is_closing) if opened_at else 0
        indent = "    " * level + "  " * line.startswith(("AND ", "OR "))
        options = {"break_long_words": False, "break_on_hyphens": False}
        lines += textwrap.wrap(indent + line, 100, subsequent_indent=f"{indent}    ", **options)
        for mark in re.findall(r"[()]|\bCASE\b|\bEND\b", _LITERAL.sub("", line)):
            if mark in ("(", "CASE"):
                opened_at.append(level)
            else:
                opened_at.pop()
    return "\n".join(lines).replace("\0", " ")
