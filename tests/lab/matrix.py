"""The marker ``matrix``, which leaves most variants of a costly test to the slow suite."""

from collections import defaultdict

import pytest


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items):
    tests = defaultdict(list)
    for item in items:
        if item.get_closest_marker("matrix"):
            tests[item.parent, item.originalname].append(item)
    for cases in tests.values():
        first = cases[0].get_closest_marker("matrix").kwargs.get("quick")
        quick = cases[:first] if first else _covering(cases)
        for case in cases:
            if case not in quick:
                case.add_marker(pytest.mark.full)


def _covering(cases):
    """Few cases, in which each value of each parameter occurs."""
    values = {case: {(n, id(value)) for n, value in case.callspec.params.items()} for case in cases}
    missing, chosen = set().union(*values.values()), []
    while missing:
        chosen.append(max(cases, key=lambda case: len(values[case] & missing)))
        missing -= values[chosen[-1]]
    return chosen
