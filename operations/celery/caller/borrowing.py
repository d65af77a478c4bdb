"""The connection on which a call is stored.

It is the caller's wherever that can take the call, so that the call commits with the caller's
changes. Celery uses no database, so its callers may have left their connection in any state.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from django.db import DEFAULT_DB_ALIAS, ProgrammingError, connections
from psycopg.pq import TransactionStatus

from locks.cache.breaker import Breaker
from operations.celery.caller import left_out
from operations.celery.tasks import own_connection, running
from operations.database import DatabaseUnavailable, deadline, forks, is_alive, persistently
from sekali.conf import conf

T = TypeVar("T")

#: The seconds for which a caller waits for the database, and for which callers then avoid it.
PATIENCE, PAUSE = 3.0, 10.0
#: For so many seconds, a new connection is proof that the database responds.
_FRESH = 0.25

_breakers: WeakKeyDictionary[Any, Breaker] = WeakKeyDictionary()

#: A failed INSERT would end the caller's transaction. The caller may also have changed its role or
#: its search path.
_MAY_INSERT = """
SELECT current_setting('transaction_read_only'),
    has_table_privilege(to_regclass('operations_operation'), 'INSERT')
"""


def write(app: Any, statements: Callable[[], T], *, needs_row: bool = False) -> T:
    """Run the statements on a connection that has just responded, and that can take calls.

    :raises DatabaseUnavailable: there is none
    """
    with _bounded(app, needs_row=needs_row), _workers_own():
        if _is_fresh(_default()):
            with suppress(ProgrammingError):  # it has another role or search path, for example
                return statements()
        if _takes_calls(_default()):
            return statements()
        with forks.separate_connection():
            if not _takes_calls(_default()):
                raise DatabaseUnavailable("It is read-only, or Sekali's tables are out of reach.")
            return statements()


@contextmanager
def _bounded(app: Any, *, needs_row: bool) -> Iterator[None]:
    """Don't wait for a database that hangs, and don't try one that has just done so.

    :param needs_row: the call has no other way. Its key may be held by another transaction
    :raises DatabaseUnavailable: it hangs
    """
    if not commits_at_once():  # giving up would also end the caller's transaction
        with deadline.unless_busy(PATIENCE):
            yield
        return
    breaker = _breakers.get(app) or _breakers.setdefault(app, Breaker(lambda: PAUSE))
    if not breaker.may_ask():
        raise DatabaseUnavailable("It did not respond a moment ago.")
    longest = conf.DATABASE_STATEMENT_TIMEOUT if needs_row else PATIENCE
    try:
        with deadline.within(longest), deadline.unless_busy(PATIENCE):
            yield
    except Exception as error:
        (breaker.failed if deadline.has_expired(error) else breaker.succeeded)()
        raise
    breaker.succeeded()


def afterwards(statement: Callable[[], T]) -> T:
    """Run a statement about calls that are committed.

    :raises DatabaseUnavailable: it may not have run
    """
    with deadline.within(PATIENCE), _workers_own():
        if commits_at_once() and not _is_unusable(_default()):
            return persistently(statement)
        with forks.separate_connection():
            return persistently(statement)


def transaction_takes_calls() -> bool:
    """Whether the caller is in an ``atomic()`` block with which a call would commit."""
    db = _default()
    with suppress(DatabaseUnavailable), deadline.unless_busy(PATIENCE):
        return db.in_atomic_block and not is_doomed() and _takes_calls(db)
    return False


def is_doomed() -> bool:
    """Whether the caller is in a transaction, or a savepoint, that can only be rolled back."""
    db = _default()
    if db.connection is None:
        return False
    if db.in_atomic_block and (db.needs_rollback or db.connection.closed):
        return True
    return bool(db.connection.pgconn.transaction_status == TransactionStatus.INERROR)


def commits_at_once() -> bool:
    db = _default()
    return bool(db.settings_dict["AUTOCOMMIT"] if db.connection is None else db.autocommit)


def place() -> object:
    """Equal for calls that commit or roll back together."""
    db = _default()
    return threading.get_ident(), db.in_atomic_block, *db.savepoint_ids


def _workers_own() -> AbstractContextManager[object]:
    """Celery closes the project's connection after each task, and a new one is expensive.

    But where connections are scarce, a task that has one must not need a second.
    """
    has_its_share = own_connection.server.is_nearly_full and _default().connection is not None
    return running.own_connection() if commits_at_once() and not has_its_share else nullcontext()


def _default() -> Any:
    return connections[DEFAULT_DB_ALIAS]


def _is_fresh(db: Any) -> bool:
    """This request has just opened it, and an error would end no transaction: no need to ask."""
    settings = db.settings_dict
    if settings["CONN_MAX_AGE"] != 0 or settings["OPTIONS"].get("pool") or db.connection is None:
        return False
    is_new = db.autocommit and time.monotonic() < (db.close_at or 0) + _FRESH
    if not is_new or _is_unusable(db) or not is_alive(db.connection):
        return False
    return bool(db.connection.info.parameter_status("default_transaction_read_only") == "off")


def _takes_calls(db: Any) -> bool:
    if _is_unusable(db):
        return False
    try:
        if running.current.get() is None:
            left_out.require_tables()
        if hasattr(db, "is_sekalis") and db.connection is not None and is_alive(db.connection):
            return True
        return persistently(lambda: _may_insert(db))
    except DatabaseUnavailable as error:
        if db.settings_dict["OPTIONS"].get("pool") and not deadline.has_expired(error):
            return False  # other threads may hold all of the project's connections
        raise


def _is_unusable(db: Any) -> bool:
    """It belongs to the parent of this fork, or is in the middle of a COPY or a stream."""
    if db.connection is None:
        return bool(db.in_atomic_block and db.needs_rollback) or forks.is_inherited(db)
    session = db.connection.pgconn
    is_busy = session.transaction_status == TransactionStatus.ACTIVE and not session.pipeline_status
    return is_busy or forks.is_inherited(db)


def _may_insert(db: Any) -> bool:
    # Past Django's log of queries, which the project's tests may count.
    with db.wrap_database_errors, db.cursor() as cursor:
        cursor.cursor.execute(_MAY_INSERT)
        return tuple(cursor.fetchone()) == ("off", True)
