"""A newcomer's way through the manual is short and signposted, and tasks come first."""

import re
from itertools import pairwise

import pytest

from deploy.local import TREE
from tests.docs.pages import read
from tests.lab import requirements

FIRST_PAGES = re.findall(r"(?m)^\d\. \[.*\]\((.*)\.md\)", read("README"))


def prose_words(text):
    """Count whatever contains a letter or a digit, outside code blocks. Examples are free."""
    prose = re.sub(r"(?ms)^ *```.*?^ *```", "", text)
    return sum(any(map(str.isalnum, word)) for word in prose.split())


def test_the_manual_has_at_most_68867_words_of_prose():
    """To add something, leave something else out."""
    assert sum(prose_words(path.read_text()) for path in TREE.glob("docs/**/*.md")) <= 68_867


def test_the_first_pages_and_both_readmes_have_at_most_8000_words_of_prose():
    assert len(FIRST_PAGES) == 6
    assert sum(prose_words(read(page)) for page in ["../README", "README", *FIRST_PAGES]) <= 8000


def test_each_of_the_first_pages_leads_to_the_next():
    for page, following in pairwise(TREE / "docs" / f"{name}.md" for name in FIRST_PAGES):
        link = re.search(r"\*\*Next:\*\* \[.*?\]\((.*?)\)", page.read_text())[1]
        assert page.parent / link == following


@pytest.mark.parametrize("name", sorted(path.stem for path in TREE.glob("docs/guides/*.md")))
def test_a_guide_shows_a_task_and_no_operation(name):
    tasks = read(f"guides/{name}")
    assert re.search(r"@shared_task|\.delay\(", tasks)
    assert not re.search(r"(?m)^@operation", tasks)


def test_the_links_of_the_readme_lead_to_files():
    """MkDocs checks only the pages in ``docs``."""
    targets = re.findall(r"\]\(([^)#]+)", read("../README"))
    assert [target for target in targets if not (TREE / target).exists()] == []


def test_the_monitoring_page_names_only_metrics_that_exist():
    table = read("monitoring").partition("| Question |")[2].partition("\n\n")[0]
    named = re.findall(r"`sekali_\w+`", table)
    assert named
    assert [name for name in named if name not in read("reference/metrics")] == []


def test_the_index_of_the_reference_lists_each_of_its_pages():
    pages = {path.name for path in TREE.glob("docs/reference/*.md")} - {"README.md"}
    assert set(re.findall(r"\]\((.*?)\)", read("reference/README"))) == pages


def test_the_links_of_the_requirements_lead_to_files():
    targets = re.findall(r"\]\(([^)]+)", requirements.page())
    assert [target for target in targets if not (TREE / "tests" / target).exists()] == []


@pytest.mark.req("H5")
def test_the_checklists_link_to_files_and_tests_that_exist():
    page = TREE / "tests" / "checklists.md"
    links = re.findall(r"\[([^]]+)]\(([^)]+)\)", page.read_text())
    assert [target for _, target in links if not (page.parent / target).exists()] == []
    tests = [(words, target) for words, target in links if "/test_" in target]
    assert tests
    for words, target in tests:
        assert f"def test_{words.replace(' ', '_')}(" in (page.parent / target).read_text()
