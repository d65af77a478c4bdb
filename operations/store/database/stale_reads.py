"""Keeps a read from trusting a server that is no longer the primary.

After a switchover, new connections lead to the new primary. Open connections may stay on the old
server, which is read-only and lacks the new rows. A write fails there, and ``persistently`` then
connects again. A read would succeed, so it needs one of this module's guards.
"""

from collections.abc import Callable
from typing import Any

import psycopg
from django.db import connection

from operations.store.database import forks, persistently

#: An SQL condition that is always true, but that a read-only server rejects like a write. The
#: condition reads and locks no row. Use it in workers, which need a writable server anyway.
ON_WRITABLE_SERVER = "NOT EXISTS (SELECT FROM operations_operation WHERE false FOR KEY SHARE)"


def reports_read_only(raw: psycopg.Connection[Any]) -> bool:
    """Whether the server has said that this session is read-only. This needs no round trip."""
    reported = raw.pgconn.parameter_status
    return b"on" in (reported(b"default_transaction_read_only"), reported(b"in_hot_standby"))


def is_session_read_only() -> bool:
    """Whether Django's default connection is open and read-only."""
    return connection.connection is not None and reports_read_only(connection.connection)


def confirming_absence[T](read: Callable[[], T]) -> T:
    """Return what ``read`` finds. If a read-only connection finds nothing, try a new connection.

    This is for code outside workers, whose reads must keep working while the only server is
    read-only.

    :raises DatabaseUnavailable: no try succeeded
    """
    found = persistently(read)
    if found or not is_session_read_only():
        return found
    with forks.separate_connection():
        return persistently(read)
