"""Makes an application's Redis result backend fail."""

from contextlib import contextmanager
from unittest import mock

import redis

REFUSED = redis.ConnectionError("Connection refused.")


def down(app, error=REFUSED):
    """Every command of the backend fails. ``tests/own_worker`` stops a real server."""
    return mock.patch.object(
        app.backend.client.connection_pool, "get_connection", side_effect=error
    )


@contextmanager
def configured(app, name, value):
    client = app.backend.client
    before = client.config_get(name)[name]
    client.config_set(name, value)
    try:
        yield
    finally:
        client.config_set(name, before)
