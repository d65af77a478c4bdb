"""The manual spells commands as ``manage.py sekali NOUN VERB``, except in one table."""

import re

import pytest

from deploy.local import TREE

#: These pages have steps that run on an earlier release.
UPGRADES = ("upgrading.md", "earlier-upgrades.md")
EARLIER = re.compile(
    r"\b(?:sekali_tasks|sekali_requests|replay_runs)\b"
    r"|manage\.py\s+(?:operation|kinds|dependencies|dead_letters)\b"
    r"|`(?:operation|kinds|dependencies|dead_letters) [-\w]"
    r"|--(?:kind|group|dependency|scope)(?![-\w])"
)


def test_earlier_spellings_stand_only_in_their_table():
    found = [
        (path.name, spelling)
        for path in [TREE / "README.md", *TREE.glob("docs/**/*.md")]
        if path.name not in UPGRADES
        for spelling in EARLIER.findall(path.read_text().partition("\n## Earlier spellings\n")[0])
    ]
    assert found == []


@pytest.mark.parametrize("text", ["manage.py\noperation", "`kinds list`", "sekali_tasks", "--kind"])
def test_an_earlier_spelling_is_recognized(text):
    assert EARLIER.search(text)
