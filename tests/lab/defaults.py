"""Chooses the ``SEKALI_DEFAULTS`` of each test, and of the processes that the test starts.

Tests run with the newest defaults, as the README prescribes. A test that holds only with some
values lists them in the marker ``defaults``, and runs with the first. ``""`` means no setting.

``TEST_DEFAULTS`` repeats tests with an older value. Such a run leaves out the tests that don't hold
with that value, and those that always run with it.
"""

import os

import pytest

from sekali.conf import conf
from sekali.defaults import NEWEST

OF_THE_RUN = os.environ.get("TEST_DEFAULTS", NEWEST)
_IS_REPEAT = OF_THE_RUN != NEWEST


def choose(release):
    if release == os.environ.get("SEKALI_DEFAULTS", ""):
        return
    if release:
        os.environ["SEKALI_DEFAULTS"] = release
    else:
        del os.environ["SEKALI_DEFAULTS"]  # older releases warn of a variable that they don't know
    conf.forget()


def _listed_by(item):
    """Return the values of the nearest marker: that of the case, the function or the file."""
    for node in item.iter_parents():
        for marker in reversed(node.own_markers):
            if marker.name == "defaults":
                return marker.args
    return NEWEST, OF_THE_RUN


def pytest_configure(config):
    config.addinivalue_line("markers", "defaults(*releases): holds only with these SEKALI_DEFAULTS")


def pytest_collection_modifyitems(config, items):
    if _IS_REPEAT:
        others = {item for item in items if OF_THE_RUN not in _listed_by(item)[1:]}
        config.hook.pytest_deselected(items=list(others))
        items[:] = [item for item in items if item not in others]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """Choose before any fixture runs, since a whole file's fixture may start processes."""
    choose(OF_THE_RUN if _IS_REPEAT else _listed_by(item)[0])


choose(OF_THE_RUN)  # before Django reads its settings
