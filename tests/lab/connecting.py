"""Another default connection for the test's own process."""

from contextlib import contextmanager

import pytest
from django.db import ConnectionHandler, connection, connections


@contextmanager
def connected_with(**settings):
    """The project's default connection has these settings."""
    usual = connections["default"]
    connections["default"] = own = type(usual)(usual.settings_dict | settings, "default")
    try:
        yield own
    finally:
        own.close()
        own.close_pool()
        connections["default"] = usual


@contextmanager
def on_sqlite():
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    postgres = connections["default"]
    connections["default"] = ConnectionHandler({"default": sqlite})["default"]
    try:
        yield
    finally:
        # Django never closes a database in memory, and Python warns of an open one.
        if opened := connections["default"].connection:
            opened.close()
        connections["default"] = postgres


@pytest.fixture
def login(database, postgres):
    """A login that becomes another role, as where the owner of the tables may not log in."""
    owner = connection.settings_dict["USER"]
    with postgres.connect() as admin:
        admin.execute(f"CREATE ROLE deployer LOGIN PASSWORD 'p' IN ROLE {owner}")
        admin.execute(f"ALTER ROLE deployer SET role = {owner}")
        yield {"USER": "deployer", "PASSWORD": "p"}
        admin.execute("DROP ROLE deployer")
