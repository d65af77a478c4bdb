"""Django's connection and the root logger outlive a test. What it leaves there may fail another."""

import logging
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
        "log handlers": [each for each in logging.root.handlers if "operations" in each.__module__],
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
        pytest.fail(f"The test has left a change for later ones: {changed}.")
