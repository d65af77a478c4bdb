"""Only ``operations.store`` writes to the table of operations."""

import re

import pytest

from deploy.local import TREE

_WRITE = re.compile(
    r"""(UPDATE|INSERT\s+INTO|DELETE\s+FROM|MERGE\s+INTO)\s+"?operations_operation\b"""
    r"|\bOperation\.objects(\s*\.\w+\([^\n]*\))*\s*\.(update|delete|create|bulk_\w+|\w+_or_create)\("
)


def test_no_other_module_writes_an_operation():
    files = (path.relative_to(TREE / "operations") for path in (TREE / "operations").rglob("*.py"))
    writers = {
        file.parts[0] for file in files if _WRITE.search((TREE / "operations" / file).read_text())
    }
    assert writers - {"migrations"} == {"store"}


@pytest.mark.parametrize(
    "code", ["UPDATE operations_operation SET", "Operation.objects.filter(pk=1).update(state='x')"]
)
def test_a_write_is_recognised(code):
    assert _WRITE.search(code)
