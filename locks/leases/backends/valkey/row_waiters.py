"""Finds who waits for the rows or tables of a transaction that is itself waiting for a lease.

A query in that transaction would fix its isolation level, and perhaps its snapshot. So PostgreSQL
is asked on a new connection. To keep those few, waiters take turns and share the result in Redis.
"""

import json
from contextlib import suppress
from typing import Any

from django.db import DEFAULT_DB_ALIAS, Error, connections

from locks.database import own_connection
from locks.leases import boot_clock
from locks.leases.backends.interface import Claim
from locks.leases.backends.valkey import keys
from locks.leases.backends.valkey.server import server_for

#: libpq's ``PQTRANS_INTRANS``.
_IN_TRANSACTION = 2
#: The least milliseconds between two queries, for all processes together.
_TURN = 200

#: Each waiting session, followed by those that block it. ``pg_stat_activity`` won't do, since a
#: transaction keeps seeing its first copy of that view.
_WAITS = "SELECT pid || pg_blocking_pids(pid) FROM pg_locks WHERE NOT granted"


def session_name(raw: Any, pid: int) -> str:
    return f"{raw.info.dbname}:{pid}"


class RowWaiters:
    """Finds the database sessions that this thread holds up, during one wait for a lease."""

    def __init__(self, claim: Claim) -> None:
        self._claim = claim
        self._began = boot_clock.now()

    def find(self) -> list[str]:
        raw = connections[DEFAULT_DB_ALIAS].connection
        if not (self._claim.session and raw and raw.info.transaction_status == _IN_TRANSACTION):
            return []
        waits = self._shared_waits(f"{raw.info.host}:{raw.info.port}/{raw.info.dbname}")
        found = {raw.info.backend_pid}
        while more := {pid for pid, *holders in waits if not found.isdisjoint(holders)} - found:
            found |= more
        return [session_name(raw, pid) for pid in found - {raw.info.backend_pid}]

    def _shared_waits(self, database: str) -> list[list[int]]:
        server, waited = server_for(self._claim.ttl), boot_clock.now() - self._began
        seconds, microseconds = server.call("TIME")
        now = int(seconds) + int(microseconds) / 1e6
        if server.call("SET", keys.TURN + database, "", "NX", "PX", _TURN):
            waits = _read_waits()
            server.call("SET", keys.BLOCKED + database, json.dumps([now, waits]), "PX", 5 * _TURN)
            return waits
        read_at, waits = json.loads(server.call("GET", keys.BLOCKED + database) or "[0, []]")
        # A result from before this wait may be about the connection's previous transaction.
        return waits if read_at >= now - waited else []


def _read_waits() -> list[list[int]]:
    with suppress(Error), own_connection(DEFAULT_DB_ALIAS) as db, db.cursor() as cursor:
        cursor.execute(_WAITS)
        return [value for (value,) in cursor]
    # A blocked table can use up all connections, so ask in the transaction after all. At a higher
    # level, that could fix the snapshot before the lease is held.
    return _select(_WAITS) if _select("SHOW transaction_isolation") == ["read committed"] else []


def _select(query: str) -> list[Any]:
    """Return a query's only column, or nothing if the query fails, which spares the transaction.

    An error of the savepoint itself is raised, because the transaction can then no longer commit.
    """
    db: Any = connections[DEFAULT_DB_ALIAS]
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
