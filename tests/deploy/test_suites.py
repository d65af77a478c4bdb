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

@pytest.mark.in_ci("a-*", "b-1")
@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.parametrize("letter", "ab")
def test_matrix(letter, number): pass
"""


def collect(directory, suite):
    line = f"-m pytest --disable-plugin-autoload -p tests.lab.suites --co -q --suite {suite}"
    return run(sys.executable, *line.split(), cwd=directory, env={"PYTHONPATH": str(TREE)})


@pytest.mark.parametrize(
    ("suite", "tests"),
    [
        ("quick", ["test_unmarked", "test[by_function]"]),
        ("slow", ["test_by_file", "test_matrix[a-1]", "test_matrix[a-2]", "test_matrix[b-1]"]),
        ("release", ["test[by_case]", "test_matrix[b-2]"]),
    ],
)
def test_each_test_is_in_one_suite(suite, tests, tmp_path):
    (tmp_path / "test_new.py").write_text("def test_unmarked(): pass")
    (tmp_path / "test_slow.py").write_text(SLOW_FILE)
    assert re.findall(r"::(.+)", collect(tmp_path, suite)) == tests


@pytest.mark.parametrize(
    ("right", "wrong", "error"),
    [
        ('"ab"', '"ac"', "test_matrix: in_ci names 'b-1', but the cases .* are .*'c-1'"),
        ('("a-*", "b-1")', "", "test_matrix: put one in_ci"),
        ("def test_by_file", "@pytest.mark.in_ci(0)\ndef test_by_file", "test_by_file: put one"),
        ("marks=pytest.mark.release", 'marks=pytest.mark.in_ci("by_case")', "test: put one"),
    ],
    ids=["renamed case", "no id", "no parameters", "on a case"],
)
def test_a_mistake_takes_no_test_out_of_ci(tmp_path, right, wrong, error):
    (tmp_path / "test_slow.py").write_text(SLOW_FILE.replace(right, wrong))
    with pytest.raises(AssertionError, match=error):
        collect(tmp_path, "slow")


def test_ci_runs_a_test_of_each_requirement():
    proofs = requirements.proofs()
    files = sorted({file for tests in proofs.values() for file, _ in tests})
    line = "-m pytest -p no:cacheprovider --co -q --suite quick --suite slow"
    listed = run(sys.executable, *line.split(), *files, cwd=TREE)
    in_ci = set(re.findall(r"(?m)^(\S+\.py)::(\w+)", listed))
    assert [id for id in requirements.REQUIREMENTS if in_ci.isdisjoint(proofs[id])] == []
