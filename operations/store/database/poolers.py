"""Tells whether a connection leads to PostgreSQL itself, or to a pooler such as PgBouncer.

A pooler lends each server session to many clients, so nothing may be left in that session.
"""

from typing import Any

import psycopg
from psycopg.rows import scalar_row

from sekali.conf import conf


def is_declared() -> bool:
    """Return whether the settings declare a pooler, so that the server need not be asked."""
    return bool(conf.DATABASE_POOLED)


def is_direct(raw: psycopg.Connection[Any], pid: int | None = None) -> bool:
    """Whether the connection has a server session to itself.

    A pooler invents the process id that it announces at the login, so the server reports another.

    :param pid: the result of ``pg_backend_pid()``, if it is known. That saves a round trip
    """
    return not is_declared() and (pid or server_pid(raw)) == raw.info.backend_pid


def server_pid(raw: psycopg.Connection[Any]) -> int:
    """Ask the server for the id of the process that runs this connection's statements."""
    (pid,) = psycopg.ClientCursor(raw, row_factory=scalar_row).execute("SELECT pg_backend_pid()")
    return int(pid)
