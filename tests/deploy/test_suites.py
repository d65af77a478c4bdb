"""The nearest marker chooses a test's suite, and a new file is quick."""

import re
import sys

import pytest

from deploy.local import TREE
from tests.host.installation import run
from tests.lab import requirements

pytestmark = pytest.mark.slow

SLOW_FILE = """
import pytest
pytestmark = pytest.mark.slow

def test_by_file(): pass

@pytest.mark.quick
@pytest.mark.parametrize("_", ["by_function", pytest.param("by_case", marks=pytest.mark.release)])
def test(_): pass
"""


@pytest.mark.parametrize(
    ("suite", "tests"),
    [
        ("quick", ["test_unmarked", "test[by_function]"]),
        ("slow", ["test_by_file"]),
        ("release", ["test[by_case]"]),
    ],
)
def test_each_test_is_in_one_suite(suite, tests, tmp_path):
    (tmp_path / "test_new.py").write_text("def test_unmarked(): pass")
    (tmp_path / "test_slow.py").write_text(SLOW_FILE)
    line = f"-m pytest --disable-plugin-autoload -p tests.lab.suites --co -q --suite {suite}"
    listed = run(sys.executable, *line.split(), cwd=tmp_path, env={"PYTHONPATH": str(TREE)})
    assert re.findall(r"::(.+)", listed) == tests


def test_ci_runs_a_test_of_each_requirement():
    proofs = requirements.proofs()
    files = sorted({file for tests in proofs.values() for file, _ in tests})
    line = "-m pytest -p no:cacheprovider --co -q --suite quick --suite slow"
    listed = run(sys.executable, *line.split(), *files, cwd=TREE)
    in_ci = set(re.findall(r"(?m)^(\S+\.py)::(\w+)", listed))
    assert [id for id in requirements.REQUIREMENTS if in_ci.isdisjoint(proofs[id])] == []
