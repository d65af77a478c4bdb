"""The runbook's pages, for the tests that do what they say."""

import re
from textwrap import dedent

from deploy.local import TREE

PAGES = {path.name: path.read_text() for path in (TREE / "docs" / "runbook").glob("*.md")}


def section(page, heading):
    """The text below a heading of the second level."""
    _, found, rest = PAGES[page].partition(f"\n## {heading}\n")
    assert found, f"{page} has no section {heading!r}"
    return rest.partition("\n## ")[0]


def code_in(text, language):
    """The blocks of code in this language, also those in a list."""
    found = re.findall(rf"^ *```{language}\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL)
    return [dedent(code) for code in found]


def verify_blocks(page, language):
    return code_in(section(page, "Verify"), language)


def blocks(language: str) -> list[str]:
    """The blocks of code in this language, on all pages, each once."""
    return list(dict.fromkeys(code for page in PAGES.values() for code in code_in(page, language)))


def lines(language: str) -> list[str]:
    return list(dict.fromkeys(line for block in blocks(language) for line in block.splitlines()))
