"""A package whose docstring is a map names each of its modules there."""

import ast
import pkgutil
import re

import pytest

from deploy.local import TREE

MAPPED = [
    "locks/leases",
    "operations/idempotency",
    "operations/attempts",
    "operations/celery/caller",
    "operations/celery/calls",
    "operations/celery/canvas",
    "operations/celery/child",
    "operations/celery/durable_task",
    "operations/celery/main",
    "operations/celery/tasks",
    "operations/controls",
    "operations/selection",
    "operations/states",
    "tests",
]


def missing_from_map(package):
    docstring = ast.get_docstring(ast.parse((package / "__init__.py").read_text()))
    named = re.findall(rf"``(?:{package.name}\.)?(\w+)``", docstring)
    return [module.name for module in pkgutil.iter_modules([package]) if module.name not in named]


@pytest.mark.parametrize("package", MAPPED)
def test_a_map_names_each_module(package):
    assert missing_from_map(TREE / package) == []


def test_a_module_that_is_missing_from_its_map_is_noticed(tmp_path):
    (tmp_path / "__init__.py").write_text('"""``old`` is not new."""')
    (tmp_path / "old.py").touch()
    (tmp_path / "new.py").touch()
    assert missing_from_map(tmp_path) == ["new"]
