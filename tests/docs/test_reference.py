"""The reference is complete, shows no internals, and is not repeated elsewhere."""

import re
from datetime import UTC, datetime

import pytest

from deploy.local import TREE
from docs.site import reference
from operations.definitions.timetable import Timetable, timetable_problems
from tests.docs.pages import blocks, read

PACKAGES = ("config", "locks", "operations", "purchases", "sekali")


def test_the_page_of_checks_lists_exactly_the_ids_in_the_code():
    ids = set()
    for package in PACKAGES:
        for path in (TREE / package).rglob("*.py"):
            ids.update(re.findall(r"\"(\w+\.[CEWI]\d{3})\"", path.read_text()))
    ids = {each for each in ids if each.startswith(PACKAGES)}  # Django's own are mentioned too
    assert set(re.findall(r"(?m)^\| `(\S+)` \|", read("reference/checks"))) == ids


def test_the_python_reference_names_no_internals():
    text = "\n".join(reference.python())
    assert "<factory>" not in text
    assert "retry_step_of" not in text
    constants = set(re.findall(r"`(?!SEKALI_)([A-Z][A-Z_]{3,})`", text))
    assert constants <= {"ATOMIC_REQUESTS", "TIME_ZONE", "UUID"}


@pytest.mark.parametrize("figure", ["256 KiB", "64 KiB", "72 hours", "45 and 120"])
def test_a_figure_stands_on_one_page(figure):
    paths = [TREE / "README.md", *(TREE / "docs").rglob("*.md")]
    pages = [path.name for path in paths if figure in " ".join(path.read_text().split())]
    assert len(pages) == 1, pages


def test_only_the_pages_of_the_benchmark_have_milliseconds():
    pages = [path for path in TREE.glob("docs/**/*.md") if re.search(r"\d ms\b", path.read_text())]
    assert {path.name for path in pages} <= {"performance.md", "benchmark.md"}


def test_the_cron_examples_fire_when_the_page_says():
    saturday = datetime(2030, 6, 1, 0, 1, tzinfo=UTC)
    first_ticks = {}
    for cron in re.findall(r"(?m)^\| `([^`]+)` \|", read("topics/schedules")):
        assert not list(timetable_problems(None, cron, "UTC"))
        tick = Timetable.of(None, cron, "UTC").next_after(saturday)
        first_ticks[cron] = f"{tick:%a %d %H:%M}"
    assert first_ticks == {
        "*/15 * * * *": "Sat 01 00:15",
        "0 9 * * MON-FRI": "Mon 03 09:00",
        "0 10 * * SAT-SUN": "Sat 01 10:00",
        "@weekly": "Sun 02 00:00",
        "0 0 1,15 * *": "Sat 15 00:00",
        "0 18 L * *": "Sun 30 18:00",
        "0 9 * * MON#1": "Mon 03 09:00",
        "0 9 * * 5L": "Fri 28 09:00",
    }


def test_the_recipe_for_the_pages_is_the_one_that_the_incidents_run_on():
    files = {file: code for _, file, code in blocks(read("topics/console")) if file}
    assert len(files) == 3
    for file, code in files.items():
        assert (TREE / "tests" / "incidents" / "project" / file).read_text().endswith(code)


def test_the_page_of_settings_has_the_chosen_settings_and_no_others():
    listed = re.findall(r"(?m)^\| `SEKALI_(\w+)` \|", read("reference/settings"))
    assert sorted(listed) == sorted(reference.SETTINGS.split())
    assert len(listed) <= 50


def test_the_page_of_options_has_each_option_of_tasks():
    (table,) = reference.options()
    assert table in read("reference/options")
    assert re.findall(r"(?m)^\| \[`(\w+)`", table) == list(reference.OPTIONS)
