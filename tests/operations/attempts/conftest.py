import copy

import pytest
from django.db import connection
from django.db.backends.signals import connection_created

from operations.attempts import session


@pytest.fixture
def as_worker(database, broker, settings):
    """Set this process up as a worker of a project that has only the given database options."""
    before = copy.deepcopy(connection.settings_dict)
    settings.SEKALI_ROLE = "worker"

    def configure(role="worker", **options):
        connection.close()
        connection.settings_dict.update(OPTIONS=options, CONN_MAX_AGE=0)
        connection.ensure_connection()
        session.configure(role)

    yield configure
    connection_created.disconnect(session._set_up)
    connection.force_debug_cursor = False  # otherwise that receiver does this
    connection.close()
    connection.settings_dict.update(before)
