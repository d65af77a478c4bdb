"""Running Sekali's SQL on the project's own connection, and repeating it when that can help."""

import random
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cache
from typing import Any, TypeVar
from uuid import UUID
from weakref import WeakKeyDictionary

import psycopg
from django.db import Error as DjangoError
from django.db import (
    InterfaceError,
    InternalError,
    OperationalError,
    connection,
    connections,
    transaction,
)
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg import errors as pg
from psycopg.pq import Format
from psycopg.rows import dict_row
from psycopg.sql import quote
from psycopg.types.string import StrDumper, StrDumperUnknown

from locks.transactions import close_at_once
from sekali.conf import conf
from sekali.database import require_postgres

Row = dict[str, Any]
T = TypeVar("T")

#: How often a statement is tried that fails on a serialization failure or a deadlock.
CONTENTION_TRIES = 12
#: The longest pause between two of these tries, in seconds.
CONTENTION_PAUSE = 0.25
#: The longest pause between two tries while the database does not answer, in seconds.
UNAVAILABLE_PAUSE = 1.0


class DatabaseUnavailable(Exception):
    """The database does not respond, or the statement failed at every try. Try again later."""


class RowLocked(DatabaseUnavailable):
    """Another transaction held the row for longer than ``lock_timeout``."""


def fetch_all(
    sql: str, parameters: Row, *, prepared: bool = False, indexed: bool = False
) -> list[Row]:
    """Run a statement and return its rows. JSON is decoded, and times are aware.

    :param prepared: plan it once per session where that is safe; for statements that run for every
        operation
    :param indexed: avoid sequential scans; for statements that read all of a partial index, whose
        size PostgreSQL overestimates. Ignored in a transaction, where it would affect other queries
    """
    return _run(sql, parameters, prepared, indexed)[0]


def fetch_one(sql: str, parameters: Row, *, prepared: bool = False) -> Row | None:
    """Run a statement and return its first row, if it has one."""
    rows = fetch_all(sql, parameters, prepared=prepared)
    return rows[0] if rows else None


def execute(sql: str, parameters: Row, *, prepared: bool = False, indexed: bool = False) -> int:
    """Run a statement and return how many rows it changed."""
    return _run(sql, parameters, prepared, indexed)[1]


class _Array(str):
    """An array as PostgreSQL writes it. The statement gives it a type."""

    __slots__ = ()


def array(values: Iterable[object]) -> str:
    """A parameter that stands for a list, which psycopg takes several times as long to convert."""
    items = (
        value.hex if isinstance(value, UUID) else '"' + _SPECIAL.sub(r"\\\g<0>", str(value)) + '"'
        for value in values
    )
    return _Array("{" + ",".join(items) + "}")


_SPECIAL = re.compile(r'["\\]')
#: Statements that are sent together share a transaction, and these settings end with it.
INDEXES_ONLY = "SET LOCAL enable_seqscan = off; SET LOCAL jit = off; "
#: A migration has changed the type of a column, or something has reset the session.
_OUTDATED = (pg.FeatureNotSupported, pg.InvalidSqlStatementName)
#: Psycopg's own loaders. Django's leave JSON as text, and drop the time zone without ``USE_TZ``.
_LOADERS = {
    oid: psycopg.adapters.get_loader(oid, Format.TEXT)
    for oid in map(psycopg.adapters.types.get_oid, ("jsonb", "timestamptz"))
}
_is_direct: WeakKeyDictionary[psycopg.Connection[Any], bool] = WeakKeyDictionary()


def _run(sql: str, parameters: Row, prepared: bool, indexed: bool) -> tuple[list[Row], int]:
    database = connections["default"]
    require_postgres(database)
    # Among threads, ``attempts.borrower`` borrows the connection.
    with getattr(database, "briefly", nullcontext)(), database.wrap_database_errors:
        if prepared and _can_prepare(database):
            return _run_prepared(database, *_specialized(sql, parameters))
        # Also with ``server_side_binding``, which allows only one statement at a time.
        with _cursor(psycopg.ClientCursor, database) as cursor:
            prefix = INDEXES_ONLY if indexed and database.autocommit else ""
            return _read(cursor, prefix + sql, parameters)


def _run_prepared(
    database: BaseDatabaseWrapper, query: str, values: list[Any]
) -> tuple[list[Row], int]:
    session = database.connection
    # By statement. A cursor that repeats its statement knows how to convert values and columns.
    cursors = vars(session).setdefault("sekali_cursors", {})
    if query in cursors:
        cursor = database.make_cursor(cursors[query])
    else:
        cursor = _cursor(psycopg.RawCursor, database)
        cursors[query] = cursor.cursor
        # An untyped string could not stand for both text and varchar in one statement.
        cursor.adapters.register_dumper(str, StrDumper)
        cursor.adapters.register_dumper(_Array, StrDumperUnknown)
        cursor.cursor.row_factory = cache(dict_row)  # the columns are the same each time
    # Django turns preparing off, and it stays off for the project's own queries.
    threshold, session.prepare_threshold = session.prepare_threshold, 0
    try:
        return _read(cursor, query, values)
    except DjangoError as error:
        if not isinstance(error.__cause__, _OUTDATED):
            raise
        # A rollback makes psycopg forget what it has prepared.
        if not database.autocommit:
            raise OperationalError(f"Repeat the transaction: {error}") from error
        with session.transaction(force_rollback=True):
            pass
        return _read(cursor, query, values)
    finally:
        session.prepare_threshold = threshold


def _cursor(cls: Any, database: BaseDatabaseWrapper) -> Any:
    wrapper = database.cursor()
    wrapper.cursor = cls(database.connection, row_factory=dict_row)
    for oid, loader in _LOADERS.items():
        wrapper.cursor.adapters.register_loader(oid, loader)
    return wrapper


def _read(cursor: Any, sql: str, parameters: Row | list[Any]) -> tuple[list[Row], int]:
    raw = cursor.cursor
    cursor.execute(sql, parameters)
    while raw.nextset():
        pass
    return [] if raw.rownumber is None else raw.fetchall(), raw.rowcount


def _can_prepare(database: BaseDatabaseWrapper) -> bool:
    if database.connection is None or conf.SEKALI_ROLE != "worker":
        # Here Django connects, checks the health, and stops a test that may not use the database.
        database.cursor().close()
    # Wrappers may rewrite the statement, and connecting may add one. The query log should show the
    # statement's values.
    if conf.DATABASE_POOLED or database.execute_wrappers or database.queries_logged:
        return False
    session = database.connection
    if session not in _is_direct:
        # A pooler invents the process id that it announces, since it lends many sessions.
        (pid,) = session.execute("SELECT pg_backend_pid()").fetchone()
        _is_direct[session] = pid == session.info.backend_pid
    return _is_direct[session]


def _specialized(sql: str, parameters: Row) -> tuple[str, list[Any]]:
    """Write NULL, booleans and empty strings into the statement, and return it with the rest.

    PostgreSQL sets up every part of a plan whenever it runs. Given these constants, it leaves out
    the parts that they switch off, so an option costs nothing where it is not used.
    """
    constants = [
        (name, value)
        for name, value in parameters.items()
        if value is None or type(value) is bool or value == ""
    ]
    query, names = _numbered(sql, tuple(constants))
    return query, [parameters[name] for name in names]


@cache
def _numbered(sql: str, constants: tuple[tuple[str, Any], ...]) -> tuple[str, list[str]]:
    """Replace ``%(name)s`` by ``$1``. Psycopg would do so at every call of a long statement."""
    written = {name: quote(value) for name, value in constants}
    names = sorted(set(re.findall(r"%\((\w+)\)s", sql)) - written.keys())
    return sql % (written | {name: f"${n}" for n, name in enumerate(names, 1)}), names


def persistently(
    statement: Callable[[], T], *, again: Callable[[], T] | None = None, patience: float = 0
) -> T:
    """Run one statement, in its own transaction, and repeat it if that can help.

    - If the connection is dead, one new connection is made. This replaces a health check, which
      would cost a statement for each use of a kept connection.
    - Serialization failures and deadlocks are repeated up to ``CONTENTION_TRIES`` times.
    - A server that does not answer, or is read-only, is waited for.

    Inside a transaction nothing can be repeated, and errors are raised as they are.

    :param statement: must be safe to run twice
    :param again: what to run from the second try on: the first one may have succeeded, and only
        its answer is lost
    :param patience: how long to wait for a server that does not answer, in seconds
    :raises RowLocked: another transaction holds the row
    :raises DatabaseUnavailable: no try succeeded
    """
    database = connections["default"]
    if database.in_atomic_block:
        return statement()
    deadline = time.monotonic() + patience
    reconnected, contended = False, 0
    while True:
        was_connected = database.connection is not None or hasattr(database, "briefly")
        try:
            return statement()
        except (OperationalError, InterfaceError, InternalError) as error:
            if isinstance(error, InternalError) and not is_read_only(error):
                raise
            statement = again or statement
            if isinstance(error.__cause__, pg.LockNotAvailable):
                raise RowLocked from error
            if isinstance(error.__cause__, pg.SerializationFailure | pg.DeadlockDetected):
                contended += 1
                if contended == CONTENTION_TRIES:
                    raise DatabaseUnavailable(
                        "Other transactions changed the same rows at every try."
                    ) from error
                _pause(min(CONTENTION_PAUSE, 0.004 * 2**contended))
                continue
            died = was_connected and (database.connection is None or database.connection.closed)
            database.close()
            if died and not reconnected:
                reconnected = True
            elif time.monotonic() < deadline:
                _pause(UNAVAILABLE_PAUSE)
            else:
                # PostgreSQL repeats itself on further lines.
                reason = str(error).partition("\n")[0] or type(error).__name__
                raise DatabaseUnavailable(reason) from error


@contextmanager
def read_committed() -> Iterator[None]:
    """A transaction whose statements see what was committed before the locks that it has taken."""
    is_outermost = not connection.in_atomic_block
    with transaction.atomic():
        if is_outermost:
            execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED", {})
        yield


def close_if_in_transaction(connection: BaseDatabaseWrapper) -> None:
    """Close a connection that a handler has left inside a transaction. Call it after the handler.

    The handler has opened the transaction by hand, or was interrupted while it began or ended.
    Nothing would ever be committed on this connection again.
    """
    if connection.connection is None:
        return
    if connection.in_atomic_block or not connection.autocommit:
        close_at_once(connection)


def is_read_only(error: BaseException) -> bool:
    """Whether the server refused a change because it is a standby, or under maintenance."""
    return isinstance(error.__cause__, pg.ReadOnlySqlTransaction)


def was_idle_too_long(error: BaseException) -> bool:
    """Whether the server has ended the session, because its transaction had no next statement."""
    return isinstance(error.__cause__, pg.IdleInTransactionSessionTimeout)


def _pause(longest: float) -> None:
    # A random time, so that competing processes do not meet again.
    time.sleep(random.uniform(0, longest))  # noqa: S311
