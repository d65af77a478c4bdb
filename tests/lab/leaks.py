"""Django's connection outlives a test. What one leaves on it would fail another, in some orders."""

from copy import deepcopy

import pytest
from django.db import connections

_BEFORE = pytest.StashKey[dict]()


def _state():
    db = connections["default"]
    return {
        "force_debug_cursor": db.force_debug_cursor,
        "execute_wrappers": list(db.execute_wrappers),
        "settings_dict": deepcopy(db.settings_dict) | {"NAME": ""},
    }


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    item.stash[_BEFORE] = _state()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """A fixture would look too early, before others such as ``monkeypatch`` have cleaned up."""
    yield
    if changed := [name for name, now in _state().items() if now != item.stash[_BEFORE][name]]:
        pytest.fail(f"The test has changed Django's connection for later ones: {changed}.")
