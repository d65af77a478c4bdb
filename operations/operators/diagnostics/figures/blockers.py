"""Finds the PostgreSQL sessions whose locks keep calls or commands waiting."""

from collections.abc import Collection, Iterable
from typing import NamedTuple
from uuid import UUID

from psycopg.errors import LockNotAvailable

from operations.observability.durations import duration
from operations.store.database import Row, fetch_all
from sekali.conf import conf
from sekali.error_causes import causes_of

#: A lock on a table is reported once it has lasted this many seconds.
LONG = 5

#: PostgreSQL hides the start of another role's transaction, so ``seconds`` may be NULL.
_SESSION = """a.pid, a.usename AS role,
    extract(epoch FROM statement_timestamp() - a.xact_start)::float8 AS seconds"""
_LOCKS_HERE = """l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND l.pid <> pg_backend_pid()"""

#: A row's ``xmax`` names the transaction that has changed or locked it. If that was a savepoint,
#: PostgreSQL doesn't tell its session. Each older writer of calls may then be the one.
_HOLDING_CALLS = f"""
WITH held AS MATERIALIZED (
    SELECT id, o.xmax AS holder
    FROM operations_operation AS o, pg_snapshot_xmax(pg_current_snapshot()) AS recent
    WHERE id = ANY(%(ids)s::uuid[]) AND CASE WHEN age(o.xmax) BETWEEN 1 AND age(
        (SELECT datfrozenxid FROM pg_database WHERE datname = current_database())
    ) THEN pg_xact_status(
        (recent::text::bigint + age(recent::xid) - age(o.xmax))::text::xid8
    ) = 'in progress' END
), writer AS MATERIALIZED (
    SELECT DISTINCT {_SESSION}, a.backend_xid::text AS xid, age(a.backend_xid) AS age
    FROM pg_locks AS l JOIN pg_stat_activity AS a USING (pid)
    WHERE {_LOCKS_HERE} AND l.relation = 'operations_operation'::regclass
      AND l.mode IN ('RowShareLock', 'RowExclusiveLock')
)
SELECT id, pid, role, seconds FROM held JOIN writer ON xid = holder::text OR (
    age > age(holder) AND holder::text NOT IN (SELECT xid FROM writer WHERE xid IS NOT NULL)
) ORDER BY age DESC
"""
_WRITING = f"""
SELECT DISTINCT {_SESSION} FROM pg_locks AS l JOIN pg_stat_activity AS a USING (pid)
JOIN pg_class ON pg_class.oid = l.relation
WHERE {_LOCKS_HERE} AND relname ~ '^(operations|locks)_' AND l.mode <> 'AccessShareLock'
  AND (a.xact_start < statement_timestamp() - %(seconds)s * interval '1 second') IS NOT FALSE
ORDER BY seconds DESC NULLS LAST LIMIT 5
"""
#: Selects the sessions at the head of a queue for a table, and those that keep everybody from
#: writing to one of Sekali's tables. A migration that itself waits is not the head.
_LOCKING_TABLES = f"""
WITH locked AS (
    SELECT relation, unnest(pg_blocking_pids(pid)) AS pid, waitstart FROM pg_locks AS l
    WHERE {_LOCKS_HERE} AND locktype = 'relation' AND NOT granted
    UNION ALL
    SELECT relation, pid, NULL FROM pg_locks AS l JOIN pg_class ON pg_class.oid = relation
    WHERE {_LOCKS_HERE} AND granted AND relkind = 'r' AND relname ~ '^(operations|locks)_'
      AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
)
SELECT {_SESSION}, string_agg(DISTINCT relation::regclass::text, ', ') AS tables
FROM locked JOIN pg_stat_activity AS a USING (pid)
WHERE pid <> pg_backend_pid() AND NOT EXISTS (
    SELECT FROM locked AS ahead
    WHERE ahead.relation = locked.relation AND ahead.pid = ANY(pg_blocking_pids(a.pid))
)
GROUP BY a.pid, a.usename, a.xact_start
HAVING (LEAST(a.xact_start, min(waitstart))
    < statement_timestamp() - %(seconds)s * interval '1 second') IS NOT FALSE
ORDER BY a.xact_start LIMIT 5
"""


class Session(NamedTuple):
    """A session with an open transaction. Its statement is left out, since that may quote data."""

    pid: int
    role: str | None
    seconds: float | None

    def __str__(self) -> str:
        age = "" if self.seconds is None else f", open for {duration(self.seconds)}"
        return f"session {self.pid} (role {self.role}{age})"


def _session(row: Row) -> Session:
    return Session(row["pid"], row["role"], row["seconds"])


def transaction_of(sessions: Iterable[Session]) -> str:
    return f"the transaction of {' or '.join(map(str, sessions))}"


def of_calls(ids: Iterable[UUID]) -> dict[UUID, list[Session]]:
    """Return the calls that an open transaction holds, each with the sessions that may be its."""
    found: dict[UUID, list[Session]] = {}
    for row in fetch_all(_HOLDING_CALLS, {"ids": list(ids)}):
        found.setdefault(row["id"], []).append(_session(row))
    return found


def writing_for(seconds: float) -> list[Session]:
    """Return the sessions that write to Sekali's tables in a transaction of at least this age."""
    return list(map(_session, fetch_all(_WRITING, {"seconds": seconds})))


def locked_tables() -> dict[Session, str]:
    """Return a sentence for each session that has blocked a table for ``LONG`` seconds."""
    return {
        (session := _session(row)): f"The table {row['tables']} is locked by "
        f"{transaction_of([session])}."
        for row in fetch_all(_LOCKING_TABLES, {"seconds": LONG})
    }


def is_timeout(error: BaseException) -> bool:
    """Return whether the error comes from a wait for a lock that has timed out."""
    return any(isinstance(each, LockNotAvailable) for each in causes_of(error))


def after_timeout(calls: Collection[UUID]) -> str:
    """Return a message that names the holder of the lock for which an action has waited."""
    return f"Gave up waiting for a lock. {_cause(calls)}"


def _cause(calls: Collection[UUID]) -> str:
    if tables := locked_tables():
        return " ".join(tables.values())
    for id, sessions in of_calls(calls).items() if calls else ():
        call = "The call" if len(calls) == 1 else f"The call {id}"
        return f"{call} is held by {transaction_of(sessions)}."
    if sessions := writing_for(conf.DATABASE_LOCK_TIMEOUT):
        return f"It is probably held by {transaction_of(sessions)}."
    return "Try again."
