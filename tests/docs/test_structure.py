"""A newcomer's way through the manual is signposted, and the indexes are complete."""

import re
from itertools import pairwise

import pytest

from deploy.local import TREE
from tests.docs.pages import pages_in, read
from tests.lab import requirements

FIRST_PAGES = re.findall(r"(?m)^\d+\. \[.*\]\((.*)\.md\)", read("README"))


def test_the_index_lists_each_page_of_the_guide():
    assert sorted(FIRST_PAGES) == [*pages_in("guides"), "install"]


def test_each_of_the_first_pages_leads_to_the_next():
    for page, following in pairwise(TREE / "docs" / f"{name}.md" for name in FIRST_PAGES):
        link = re.search(r"\*\*Next:\*\* \[.*?\]\((.*?)\)", page.read_text())[1]
        assert page.parent / link == following


def test_the_links_of_the_readme_lead_to_files():
    """MkDocs checks only the pages in ``docs``."""
    targets = re.findall(r"\]\(([^)#]+)", read("../README"))
    assert [target for target in targets if not (TREE / target).exists()] == []


def test_the_monitoring_page_names_only_metrics_that_exist():
    table = read("monitoring").partition("| Question |")[2].partition("\n\n")[0]
    named = re.findall(r"`sekali_\w+`", table)
    assert named
    assert [name for name in named if name not in read("reference/metrics")] == []


@pytest.mark.parametrize("section", ["topics", "reference"])
def test_the_index_of_a_section_lists_each_of_its_pages(section):
    pages = {path.name for path in TREE.glob(f"docs/{section}/*.md")} - {"README.md"}
    assert set(re.findall(r"\]\((\w.*?)\)", read(f"{section}/README"))) == pages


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
