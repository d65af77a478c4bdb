"""Another default connection for the test's own process."""

from contextlib import contextmanager

from django.db import connections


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
