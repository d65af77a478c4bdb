"""Gives the test's process the database session of a worker or a dispatcher."""

import copy

import pytest
from django.db import connection, connections
from django.db.backends.signals import connection_created

from operations.engine.attempts import session
from operations.store.database.swapping import make_default


@pytest.fixture
def as_worker(database, broker, settings):
    """Set this process up as a worker of a project that has only the given database options."""
    projects = connections["default"]
    before = copy.deepcopy(projects.settings_dict)
    settings.SEKALI_ROLE = "manage"  # a dispatcher changes it

    def configure(role="worker", *, db=projects, **options):
        connection.close()
        make_default(db)
        db.settings_dict.update(OPTIONS=options, CONN_MAX_AGE=0)
        db.ensure_connection()
        if role == "worker":
            make_default(session.new_connection())
            db.close()
        else:
            session.configure_dispatcher()

    yield configure
    connection_created.disconnect(session._set_up_for_dispatcher)
    connection_created.disconnect(session._set_up_for_operations)
    connection.close()
    make_default(projects)
    projects.close()
    projects.settings_dict.update(before)
