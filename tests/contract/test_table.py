"""Holds the manual's table of features to this suite."""

import inspect
import re
from importlib import import_module
from pathlib import Path
from typing import get_args, get_type_hints

from deploy.local import TREE
from operations.celery import task_options
from operations.celery.tasks.declaration import OPTIONS


def rows():
    """The cells of each row, by the text of its first cell."""
    page = (TREE / "docs/reference/features.md").read_text()
    lines = re.findall(r"^\|(.*)\|$", re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", page), re.MULTILINE)
    table = [[cell.strip() for cell in line.split("|")] for line in lines]
    return {name: cells for name, *cells in table if name not in ("Feature", "---")}


def contract_tests():
    """The tests that run for both kinds of job."""
    for path in Path(__file__).parent.glob("test_*.py"):
        for name, test in vars(import_module(f"{__package__}.{path.stem}")).items():
            if name.startswith("test_") and "jobs" in inspect.signature(test).parameters:
                yield test


def test_the_table_lists_exactly_the_features_that_are_tested_for_both():
    tested = {row for test in contract_tests() for row in getattr(test, "features", ())}
    assert set(rows()) == tested


def test_each_option_of_a_task_has_a_row():
    assert OPTIONS - set(re.findall(r"`(\w+)`", " ".join(rows()))) == set()


def test_the_keywords_of_task_options_are_the_options_of_a_task():
    (keywords,) = get_args(get_type_hints(task_options)["options"])
    assert get_type_hints(keywords).keys() == OPTIONS
    assert task_options(atomic=True, rate="5/s") == {"sekali": {"atomic": True, "rate": "5/s"}}


def test_each_test_names_its_feature():
    assert [test.__name__ for test in contract_tests() if not hasattr(test, "features")] == []


def test_each_row_speaks_of_both_kinds():
    assert [name for name, cells in rows().items() if len(cells) != 2 or not all(cells)] == []
