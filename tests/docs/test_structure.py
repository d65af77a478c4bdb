"""A newcomer's way through the manual is short and signposted, and tasks come first."""

import re
from itertools import pairwise

import pytest

from deploy.local import TREE
from tests.docs.pages import read
from tests.lab import requirements

FIRST_PAGES = re.findall(r"(?m)^\d\. \[.*\]\((.*)\.md\)", read("README"))


def test_the_manual_has_at_most_82655_words():
    """To add something, leave something else out."""
    assert sum(len(path.read_text().split()) for path in TREE.glob("docs/**/*.md")) <= 82_655


def test_the_first_pages_and_both_readmes_have_at_most_8000_words():
    assert len(FIRST_PAGES) == 6
    assert sum(len(read(page).split()) for page in ["../README", "README", *FIRST_PAGES]) <= 8000


def test_each_of_the_first_pages_leads_to_the_next():
    for page, following in pairwise(TREE / "docs" / f"{name}.md" for name in FIRST_PAGES):
        link = re.search(r"\*\*Next:\*\* \[.*?\]\((.*?)\)", page.read_text())[1]
        assert page.parent / link == following


@pytest.mark.parametrize("name", sorted(path.stem for path in TREE.glob("docs/guides/*.md")))
def test_a_guide_shows_a_task_and_then_an_operation(name):
    tasks, operations = read(f"guides/{name}").split("## For an operation")
    assert re.search(r"@shared_task|\.delay\(", tasks)
    assert "@operation" not in tasks
    assert "@operation" in operations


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
