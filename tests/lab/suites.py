"""Divides the tests between ``make test``, ``make test-slow`` and ``make test-release``.

The nearest marker names a test's suite: that of its case, of its function, or of its file. A test
without one is quick. No marker overrides ``release``.

The marker ``in_ci`` names the cases of a function that CI runs, and marks the others ``release``.
"""

import re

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
    if isinstance(made, list) and any(case.get_closest_marker("in_ci") for case in made):
        for case in set(made) - _named_for_ci(made):
            case.add_marker("release")
    return made


def _named_for_ci(cases):
    """Return the cases that ``in_ci`` names. Any mistake is an error, or CI would lose a test."""
    name = cases[0].originalname
    markers = [each for each in getattr(cases[0].obj, "pytestmark", ()) if each.name == "in_ci"]
    if len(markers) != 1 or not markers[0].args or not hasattr(cases[0], "callspec"):
        pytest.fail(f"{name}: put one in_ci(*ids) on a function with parameters", pytrace=False)
    choices = {case.callspec.id: case for case in cases if suite_of(case) != "release"}
    named = set()
    for id in markers[0].args:
        pattern = ".*".join(map(re.escape, str(id).split("*")))
        found = {case for each, case in choices.items() if re.fullmatch(pattern, each)}
        if not found:
            told = f"{name}: in_ci names {id!r}, but the cases without `release` are {[*choices]}"
            pytest.fail(told, pytrace=False)
        named |= found
    return named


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
