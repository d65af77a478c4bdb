"""Restores the tenant of django-tenants between attempts.

The library keeps the tenant on Django's connection object, where SQL's ``RESET`` can't reach it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connections


def has_tenant(db: Any) -> bool:
    return hasattr(db, "set_tenant") and hasattr(db, "set_schema_to_public")


def _connections() -> list[Any]:
    return [db for db in connections.all(initialized_only=True) if has_tenant(db)]


@contextmanager
def restored() -> Iterator[None]:
    """After the block, each connection has the tenant that it had before."""
    before = {db: (db.tenant, db.include_public_schema) for db in _connections()}
    try:
        yield
    finally:
        for db in _connections():
            if db in before:
                db.set_tenant(*before[db])
            else:
                db.set_schema_to_public()


def forget_search_path(db: Any) -> None:
    """Make django-tenants set the search path at the next cursor, after a change of connection."""
    db.set_tenant(db.tenant, db.include_public_schema)


def set_search_path(db: Any, *, with_public: bool = False) -> None:
    """Make django-tenants set the tenant's search path again, after the connection was reset.

    :param with_public: add the public schema even if the handler has left it out, so that Sekali's
        tables are found
    """
    db.set_tenant(db.tenant, with_public or db.include_public_schema)
    db.cursor().close()  # the library sets the path when it makes a cursor
