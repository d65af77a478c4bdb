"""Connections of Sekali's own, outside the project's pool."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from django.db import DEFAULT_DB_ALIAS, OperationalError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import load_backend

from operations.store.database.swapping import as_default

# Default libpq options. Without them, a connection to a vanished host blocks for many minutes.
_KEEP_ALIVE = {
    "connect_timeout": 10,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 20_000,
}


def persistent_settings(db: BaseDatabaseWrapper, role: str) -> dict[str, Any]:
    """Return the project's settings of ``db``, adjusted for a connection that Sekali keeps open."""
    options = {**_KEEP_ALIVE, **db.settings_dict["OPTIONS"]}
    options["fallback_application_name"] = f"sekali-{role}"
    options.pop("pool", None)  # a pool's threads do not survive a fork
    # No health check: ``persistently`` repeats the first statement if the connection is dead.
    kept = {"CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": False, "AUTOCOMMIT": True}
    return {**db.settings_dict, **kept, "OPTIONS": options}


def new_connection() -> Any:
    settings = persistent_settings(connections[DEFAULT_DB_ALIAS], "claims")
    db = load_backend(settings["ENGINE"]).DatabaseWrapper(settings, DEFAULT_DB_ALIAS)
    db.inc_thread_sharing()
    db.is_sekalis = True
    return db


def accepts_connections() -> bool:
    """Whether the database accepts a new connection.

    At ``max_connections`` or after a change of password it does not, while open ones still work.
    """
    db = new_connection()
    try:
        db.ensure_connection()
    except OperationalError:
        return False
    db.close()
    return True


@contextmanager
def dedicated() -> Iterator[None]:
    """Give a thread of Sekali a new default connection, outside the project's pool."""
    db = new_connection()
    with as_default(db):
        try:
            yield
        finally:
            connections.close_all()
            db.close()


def without_pool() -> AbstractContextManager[None]:
    """Return a context that gives the thread its own connection if the project has a pool.

    That pool is sized for the project's tasks, and forks close it.
    """
    has_pool = connections[DEFAULT_DB_ALIAS].settings_dict["OPTIONS"].get("pool")
    return dedicated() if has_pool else nullcontext()
