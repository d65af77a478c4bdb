"""The shop's files that a newcomer reads first import only documented names of Sekali."""

import ast
import re

import pytest

from deploy.local import TREE
from tests.docs.pages import read
from tests.host.installation import WHEEL


def files_of_first_table():
    table = re.search(r"(?m)(^\|.*\n)+", read("../purchases/README"))[0]
    return sorted(set(re.findall(r"\(\.\./(\S+\.py)\)", table)))


def documented_names():
    for section in re.split(r"(?m)^## ", read("reference/python"))[1:]:
        module = section.partition("\n")[0]
        yield from (f"{module}.{name}" for name in re.findall(r"(?m)^### (\w+)$", section))


def undocumented_imports(code):
    imported = set()
    for node in ast.walk(ast.parse(code)):
        match node:
            case ast.Import(names):
                imported |= {each.name for each in names}
            case ast.ImportFrom(str(module), names):
                imported |= {f"{module}.{each.name}" for each in names}
    return {name for name in imported if name.partition(".")[0] in WHEEL} - set(documented_names())


def test_the_first_files_import_only_documented_names():
    found = {
        path: undocumented_imports((TREE / path).read_text()) for path in files_of_first_table()
    }
    assert "inventory/caches.py" in found
    assert {path: names for path, names in found.items() if names} == {}


@pytest.mark.parametrize(
    ("code", "name"),
    [
        (
            "from operations.store.database import persistently",
            "operations.store.database.persistently",
        ),
        ("from locks import leased, leases", "locks.leases"),
        ("import os, sekali.conf", "sekali.conf"),
    ],
)
def test_an_internal_name_is_noticed(code, name):
    assert undocumented_imports(code) == {name}
