"""Asks PostgreSQL who waits for the rows of a transaction that is itself waiting for a lease."""

from contextlib import suppress
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

from locks.leases.backends.interface import Claim

#: libpq's ``PQTRANS_INTRANS``.
_IN_TRANSACTION = 2

#: ``pg_stat_activity`` won't do, since a transaction keeps seeing its first copy of that view.
_BEHIND = """
WITH RECURSIVE waits AS MATERIALIZED (
    SELECT pid, pg_blocking_pids(pid) AS holders FROM pg_locks WHERE NOT granted
), behind (pid) AS (
    SELECT pg_backend_pid()
    UNION SELECT waits.pid FROM waits, behind WHERE behind.pid = ANY(holders)
)
SELECT pid FROM behind WHERE pid <> pg_backend_pid()
"""


def session_name(raw: Any, pid: int) -> str:
    return f"{raw.info.dbname}:{pid}"


class RowWaiters:
    """Finds the database sessions that wait for this thread's rows, during one wait for a lease."""

    def __init__(self, claim: Claim) -> None:
        self._has_rows = None if claim.session else False

    def find(self) -> list[str]:
        if self._has_rows is None:
            self._has_rows = _has_locked_rows()
        pids = _select(_BEHIND) if self._has_rows else []
        return [session_name(connections[DEFAULT_DB_ALIAS].connection, pid) for pid in pids]


def _has_locked_rows() -> bool:
    # At a higher level, a SELECT could fix the snapshot before the lease is held.
    if _select("SHOW transaction_isolation") != ["read committed"]:
        return False
    return any(_select("SELECT pg_current_xact_id_if_assigned() IS NOT NULL"))


def _select(query: str) -> list[Any]:
    """Return a query's only column, or nothing if the query fails, which spares the transaction.

    An error of the savepoint itself is raised, because the transaction can then no longer commit.
    """
    db: Any = connections[DEFAULT_DB_ALIAS]
    if db.connection and db.connection.info.transaction_status == _IN_TRANSACTION:
        with db.wrap_database_errors, db.connection.cursor() as cursor:
            cursor.execute("SAVEPOINT sekali_deadlock")
            try:
                with suppress(db.Database.Error):
                    cursor.execute(query)
                    return [value for (value,) in cursor]
            finally:
                cursor.execute("ROLLBACK TO sekali_deadlock")
                cursor.execute("RELEASE sekali_deadlock")
    return []
