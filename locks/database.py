"""The database in which this app keeps its rows and the sequence of fences."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connections

from sekali.conf import conf


def database_alias() -> str:
    """Alias of the database: ``settings.LOCKS_DATABASE``, or ``default``."""
    alias: str = conf.LOCKS_DATABASE
    return alias


@contextmanager
def own_connection() -> Iterator[Any]:
    """A new connection, whose statements commit whatever transaction the caller has open.

    It is not from Django's pool, which callers that each need a second one could exhaust.
    """
    connection = connections.create_connection(database_alias())
    options = dict(connection.settings_dict["OPTIONS"])
    options.pop("pool", None)
    connection.settings_dict = {**connection.settings_dict, "OPTIONS": options}
    try:
        yield connection
    finally:
        connection.close()
