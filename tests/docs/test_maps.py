"""A package whose docstring is a map names each of its modules. The walks name real files."""

import ast
import pkgutil
import re

import pytest

from deploy.local import TREE
from tests.docs.pages import read

MAPPED = [
    "locks/leases",
    "operations/http/idempotency",
    "operations/running/attempts",
    "operations/celery/caller",
    "operations/celery/calls",
    "operations/celery/canvas",
    "operations/celery/child",
    "operations/celery/main",
    "operations/celery/tasks",
    "operations/operators/controls",
    "operations/operators/bulk_actions",
    "operations/operators/search",
    "operations/calling",
    "operations/engine",
    "operations/engine/attempts",
    "operations/engine/broker",
    "operations/engine/definitions",
    "operations/engine/store",
    "operations/operators",
    "operations/running",
    "operations/store",
    "operations/store/accepting",
    "operations/store/waiting",
    "operations/store/claiming",
    "operations/store/running",
    "operations/store/ending",
    "operations/store/ended",
    "operations/store/controls",
]


def missing_from_map(package):
    docstring = ast.get_docstring(ast.parse((package / "__init__.py").read_text()))
    named = re.findall(rf"``(?:{package.name}\.)?(\w+)``", docstring)
    return [module.name for module in pkgutil.iter_modules([package]) if module.name not in named]


@pytest.mark.parametrize("package", MAPPED)
def test_a_map_names_each_module(package):
    assert missing_from_map(TREE / package) == []


def test_the_readme_of_the_tests_has_a_line_for_each_folder():
    named = re.findall(r"(?m)^\| `(\w+)` \|", read("../tests/README").partition("\n## ")[0])
    assert sorted(named) == [module.name for module in pkgutil.iter_modules([TREE / "tests"])]


def test_a_module_that_is_missing_from_its_map_is_noticed(tmp_path):
    (tmp_path / "__init__.py").write_text('"""``old`` is not new."""')
    (tmp_path / "old.py").touch()
    (tmp_path / "new.py").touch()
    assert missing_from_map(tmp_path) == ["new"]


@pytest.mark.parametrize("subject", ["`delay()`", "`celery worker`", "`@idempotent`"])
def test_a_walk_through_the_code_names_a_few_files_that_exist(subject):
    walk = read("architecture").partition(f"## How {subject} ")[2].partition("\n1. ")[2]
    walk = walk.partition("\n\n")[0]
    paths = set(re.findall(r"`([\w/]+\.py)`", walk))
    assert 6 <= len(paths) <= 8
    assert [path for path in paths if not (TREE / "operations" / path).exists()] == []
