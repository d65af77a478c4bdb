"""Divides the tests between ``make test``, ``make test-slow`` and ``make test-release``.

The nearest marker names a test's suite: that of its case, of its function, or of its file. A test
without one is quick. No marker overrides ``release``.

The marker ``in_ci`` names the cases of a function that CI runs, and marks the others ``release``.
"""

import re
from fnmatch import fnmatchcase

import pytest

SUITES = {
    "quick": "runs in make test, like a test without a marker",
    "slow": "runs in make test-slow, and may need a program of the system",
    "release": "too long for CI, so only make test-release runs it",
}
_FILE_IS_NOT_QUICK = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.(slow|release)\b", re.MULTILINE)


def suite_of(item):
    if item.get_closest_marker("release"):
        return "release"
    for node in item.iter_parents():
        for marker in reversed(node.own_markers):  # those of a case follow those of its function
            if marker.name in SUITES:
                return marker.name
    return "quick"


def in_ci_on(broker, fixture="platform"):
    """Mark a drill that CI runs on one broker, and ``make test-release`` on the other."""
    (other,) = {"redis", "rabbitmq"} - {broker}
    cases = [broker, pytest.param(other, marks=pytest.mark.release)]
    return pytest.mark.parametrize(fixture, cases, indirect=True)


def pytest_addoption(parser):
    parser.addoption("--suite", action="append", choices=SUITES, help="Run only these suites.")


def pytest_configure(config):
    for name, meaning in SUITES.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")
    config.addinivalue_line("markers", "in_ci(*ids): only make test-release runs the other cases")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    made = yield
    if isinstance(made, list) and made and (marker := made[0].get_closest_marker("in_ci")):
        _leave_in_ci(made, marker.args)
    return made


def _leave_in_ci(cases, ids):
    """An id may have wildcards. One that names no case is an error, or CI would lose the test."""
    kept = set()
    for id in ids:
        named = {case for case in cases if fnmatchcase(case.callspec.id, id)}
        if all(suite_of(case) == "release" for case in named):
            pytest.fail(f"{cases[0].originalname} has no case {id!r} for CI", pytrace=False)
        kept |= named
    for case in set(cases) - kept:
        case.add_marker("release")


def pytest_ignore_collect(collection_path, config):
    """Spare the quick suite the import of files from which it runs nothing."""
    if config.getoption("suite") == ["quick"] and collection_path.match("test_*.py"):
        source = collection_path.read_text()
        if _FILE_IS_NOT_QUICK.search(source) and "mark.quick" not in source:
            return True
    return None


def pytest_collection_modifyitems(config, items):
    if suites := config.getoption("suite"):
        others = [item for item in items if suite_of(item) not in suites]
        config.hook.pytest_deselected(items=others)
        items[:] = [item for item in items if suite_of(item) in suites]
