"""Django's connection outlives a test. What one leaves on it would fail another, in some orders."""

import pytest
from django.db import connections
from django.db.backends.signals import connection_created


def connection_state():
    db = connections["default"]
    return {
        "force_debug_cursor": db.force_debug_cursor,
        "execute_wrappers": list(db.execute_wrappers),
        "settings_dict": repr({**db.settings_dict, "NAME": ""}),
        "receivers of connection_created": len(connection_created.receivers),
    }


@pytest.fixture(autouse=True)
def _leaves_the_connection_as_it_was():
    before = connection_state()
    yield
    after = connection_state()
    if changed := [name for name in before if before[name] != after[name]]:
        pytest.fail(f"The test has changed Django's connection for later ones: {changed}.")
