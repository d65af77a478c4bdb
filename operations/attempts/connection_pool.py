"""The database connections that the threads of one process share.

A thread borrows a connection when Django needs one, and returns it as soon as no cursor and no
transaction is open. Django's own pool would lend it until the end of the attempt.

Handlers may hold all connections but one. So Sekali's own statements, which are short, never wait
for a handler: claims are made and attempts end while long transactions exhaust the pool.
"""

import logging
import os
import re
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakSet

import psycopg
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.postgresql.base import CursorDebugWrapper, DatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.db.transaction import TransactionManagementError
from psycopg.pq import TransactionStatus
from psycopg.sql import Composable
from psycopg_pool import ConnectionPool

from locks.transactions import close_at_once
from operations.attempts import session, soft_time_limit, tenants
from operations.attempts.session import Session

#: Seconds after which a connection that cannot be opened counts as an outage.
CONNECT_PATIENCE = 10.0

#: Statements that leave something in the session, on which the handler may rely afterwards.
_CHANGES_SESSION = re.compile(
    r"(?:^|;|\*/|--.*\n)\s*(?:SET\s+(?!LOCAL|CONSTRAINTS|TRANSACTION)|LISTEN|PREPARE|DECLARE)"
    r"|\b(?:set_config\s*\((?![^;]*?,\s*true\s*\))|pg_(?:try_)?advisory_lock|TEMP(?:ORARY)?\s)",
    re.IGNORECASE,
)
#: On a connection that was just borrowed, these would return the value of another attempt.
_READS_SESSION = re.compile(r"\b(?:lastval|currval)\s*\(", re.IGNORECASE)


@dataclass
class Loan:
    raw: psycopg.Connection[Any]
    for_handler: bool
    #: Those of psycopg's connection, which no reset of the session restores.
    options: tuple[Any, ...]
    pid: int = field(default_factory=os.getpid)
    #: The session needs a reset before anybody else gets it.
    is_dirty: bool = False
    #: It has run a statement of the handler.
    is_used: bool = False
    #: The handler keeps it until the attempt ends.
    is_kept: bool = False
    #: Nobody else gets it: it had an error, or a request to cancel a query may still arrive.
    is_spoilt: bool = False
    cursors: WeakSet[Any] = field(default_factory=WeakSet)
    #: Taken by whoever gives the loan's place to the next thread.
    settled: threading.Lock = field(default_factory=threading.Lock)


def _options(raw: psycopg.Connection[Any]) -> tuple[Any, ...]:
    return raw.autocommit, raw.isolation_level, raw.read_only, raw.deferrable


class Pool:
    def __init__(self, size: int) -> None:
        self._size = size
        #: What the project's ``connection_created`` receivers install.
        self.execute_wrappers: list[Any] = []
        self._class = type("DatabaseWrapper", (Borrower, type(connections[DEFAULT_DB_ALIAS])), {})
        if (logger := logging.getLogger("psycopg.pool")).level == logging.NOTSET:  # noqa: TID251
            logger.setLevel(max(logging.WARNING, logger.getEffectiveLevel()))  # INFO: each loan
        self._last_error = ""
        #: In a handler's fork: the original's pool, which must be neither used nor closed.
        self._inherited: list[Any] = []
        self._start()

    def _start(self) -> None:
        self._pid = os.getpid()
        # Threads wait for these. So a time-out of psycopg's pool always means an outage.
        self._places = threading.Semaphore(self._size)
        self._places_for_handlers = threading.Semaphore(self._size - 1)
        self._resizing = threading.Lock()
        self._pool: ConnectionPool[Any] = ConnectionPool(
            connection_class=type("Opener", (), {"connect": self._open}),
            min_size=1,
            max_size=self._size,
            timeout=CONNECT_PATIENCE,
            reconnect_timeout=CONNECT_PATIENCE,
            max_idle=60,
            num_workers=1,
            name="sekali",
            open=True,
        )

    def _open(self, *_: Any, **__: Any) -> psycopg.Connection[Any]:
        """Django opens it, so that the project's backend and receivers prepare it as any other."""
        db = connections[DEFAULT_DB_ALIAS] = connections.create_connection(DEFAULT_DB_ALIAS)
        try:
            raw = session.open_connection(db)
        except Exception as error:
            self._last_error = str(error)
            db.close()
            raise
        self.execute_wrappers, self._last_error = db.execute_wrappers, ""
        db.connection = None
        return raw

    def join(self) -> None:
        """From now on the calling thread borrows its connection to the default database."""
        db = self._class(connections.settings[DEFAULT_DB_ALIAS], DEFAULT_DB_ALIAS)
        db.lender, db.thread, db.autocommit = self, threading.get_ident(), True
        connections[DEFAULT_DB_ALIAS] = db

    def lend(self, *, for_handler: bool) -> Loan:
        """Wait for a connection, as long as others use them all."""
        if self._pid != os.getpid():
            self._inherited.append(self._pool)
            self._start()
        if for_handler:
            self._places_for_handlers.acquire()
        self._places.acquire()
        try:
            while not _is_alive(raw := self._pool.getconn()):
                raw.close()
                self._pool.putconn(raw)
        except psycopg.Error as error:
            self._free_place(for_handler)
            raise psycopg.OperationalError(self._last_error or str(error)) from error
        return Loan(raw, for_handler, _options(raw))

    def take_back(self, loan: Loan) -> None:
        if loan.pid != os.getpid():
            return
        raw = loan.raw
        try:
            is_idle = raw.pgconn.transaction_status == TransactionStatus.IDLE
            if (loan.is_spoilt or not is_idle or _options(raw) != loan.options) or (
                loan.is_dirty and not session.succeeds(raw, session.reset_statement(raw))
            ):
                raw.close()
        except psycopg.Error:
            raw.close()
        finally:
            if loan.settled.acquire(blocking=False):
                self._pool.putconn(raw)
                self._free_place(loan.for_handler)

    def write_off(self, loan: Loan) -> None:
        """End the session of a thread that is stuck, and let the others have a new one."""
        if loan.settled.acquire(blocking=False):
            # The thread may be inside libpq, so the connection's memory must stay.
            with suppress(psycopg.Error, OSError):  # noqa: SIM117
                with socket.socket(fileno=os.dup(loan.raw.fileno())) as connection:
                    connection.shutdown(socket.SHUT_RDWR)
            with self._resizing:
                self._pool.resize(self._pool.min_size, self._pool.max_size + 1)
            self._free_place(loan.for_handler)

    def _free_place(self, for_handler: bool) -> None:
        self._places.release()
        if for_handler:
            self._places_for_handlers.release()


def _is_alive(raw: psycopg.Connection[Any]) -> bool:
    """Without a round trip: a server that ends a session sends a message, and then closes it."""
    try:
        raw.pgconn.consume_input()
        raw.pgconn.consume_input()
    except psycopg.Error:
        return False
    return not raw.closed


class Borrower(DatabaseWrapper):
    """Django's connection object of one thread. It comes before the project's own backend."""

    lender: Pool
    thread: int
    loan: Loan | None = None
    #: The statements come from a handler, not from Sekali.
    for_handler = False
    #: Inside :meth:`briefly`.
    is_brief = False
    #: Runs on each connection that the handler gets.
    preamble = ""
    #: What every further use raises, after the attempt was ended from outside.
    refusal: Callable[[], BaseException] | None = None
    _holds = 0
    _has_wrappers = False

    @contextmanager
    def briefly(self) -> Iterator[None]:
        """Hold a connection for one of Sekali's own statements."""
        before = self.for_handler, self.is_brief
        self.for_handler, self.is_brief = False, True
        self._holds += 1
        try:
            self._borrow()
            yield
        finally:
            self._holds -= 1
            self.for_handler, self.is_brief = before
            self.return_if_idle()

    def _borrow(self) -> None:
        if self.connection is not None or self.in_atomic_block:
            return
        with soft_time_limit.postponed(), soft_time_limit.timer().stopped():
            with self.wrap_database_errors:
                loan = self.loan = self.lender.lend(for_handler=self.for_handler)
            self.connection, self.autocommit = loan.raw, True
            self.closed_in_transaction = self.needs_rollback = self.errors_occurred = False
            if self.refusal is not None:
                self.give_back()
                raise self.refusal()
            if not self._has_wrappers:
                self._has_wrappers = True
                self.execute_wrappers[:0] = self.lender.execute_wrappers
            if tenants.has_tenant(self):
                tenants.forget_search_path(self)
            if self.preamble and self.for_handler:
                loan.is_dirty = True
                with self.wrap_database_errors:
                    loan.raw.execute(self.preamble, prepare=False)

    def return_if_idle(self) -> None:
        loan = self.loan
        if loan is None or self._holds or self.in_atomic_block or not self.autocommit:
            return
        has_begun = loan.raw.pgconn.transaction_status in session.IN_TRANSACTION  # by its own SQL
        if not (loan.is_kept or has_begun) and all(cursor.closed for cursor in loan.cursors):
            self.give_back()

    def give_back(self) -> None:
        with soft_time_limit.postponed():
            loan, self.loan, self.connection, self.autocommit = self.loan, None, None, True
            if loan is not None:
                # An open cursor on the server would be closed later, in another's transaction.
                has_cursor = any(hasattr(each, "name") and not each.closed for each in loan.cursors)
                loan.is_spoilt = loan.is_spoilt or self.errors_occurred or has_cursor
                self.lender.take_back(loan)

    def note(self, sql: object) -> None:
        """A cursor is about to run this statement."""
        if (loan := self.loan) is None:
            return
        if isinstance(sql, Composable):
            sql = sql.as_string(loan.raw)
        text = sql.decode(errors="replace") if isinstance(sql, bytes) else str(sql)
        if text.startswith("SET search_path") and tenants.has_tenant(self):
            loan.is_dirty = True  # the library sets it again on the next connection
        elif self.for_handler:
            if not loan.is_used and _READS_SESSION.search(text):
                raise TransactionManagementError(
                    "On a worker with threads, each query may get another connection. Call "
                    "lastval() or currval() in one transaction with the INSERT, or use RETURNING."
                )
            loan.is_dirty = loan.is_used = True
            loan.is_kept = loan.is_kept or _CHANGES_SESSION.search(text) is not None

    @contextmanager
    def handling(self) -> Iterator[None]:
        """Surrounds code of the project. Whatever it leaves open ends with the block."""
        self.for_handler = True
        try:
            yield
        finally:
            self.for_handler = self.is_brief = False
            self.preamble, self.refusal, self._holds = "", None, 0
            if self.in_atomic_block or not self.autocommit:
                close_at_once(self)
            self.give_back()

    # --- Django's methods -------------------------------------------------------------

    def copy(self, alias: str | None = None) -> Any:
        """A connection of its own, outside the pool."""
        return type(self).__bases__[1](deepcopy(self.settings_dict), alias or self.alias)

    def connect(self) -> None:
        """Whoever asks for the connection itself may keep a reference to it."""
        self.in_atomic_block = False
        self._borrow()
        if self.loan is not None and self.for_handler:
            self.loan.is_kept = self.loan.is_dirty = True

    def _close(self) -> None:
        """Inside a transaction, Django expects to keep a closed connection until the end."""
        with soft_time_limit.postponed():
            loan, self.loan = self.loan, None
            if loan is not None:
                # As in a process of its own, this ends the session with its locks and cursors.
                loan.is_spoilt = True
                self.lender.take_back(loan)
            if not self.in_atomic_block:
                self.autocommit, self.savepoint_ids, self.atomic_blocks = True, [], []

    def _cursor(self, name: str | None = None) -> Any:
        self._holds += 1
        try:
            self._borrow()
            return super()._cursor(name)  # type: ignore[misc]
        finally:
            self._holds -= 1

    def make_cursor(self, cursor: Any) -> Any:
        return _Cursor(cursor, self)

    def make_debug_cursor(self, cursor: Any) -> Any:
        return _DebugCursor(cursor, self)

    def get_autocommit(self) -> bool:
        return self.autocommit or (self.connection is None and not self.in_atomic_block)

    def set_autocommit(self, autocommit: bool, *args: Any, **kwargs: Any) -> None:
        self._borrow()
        super().set_autocommit(autocommit, *args, **kwargs)
        if self.loan is not None and self.for_handler and not autocommit:
            self.loan.is_dirty = True  # also without a cursor: it can use psycopg directly now
        if autocommit:
            self.return_if_idle()

    def run_and_clear_commit_hooks(self) -> None:
        self.return_if_idle()  # a hook may wait for another service
        super().run_and_clear_commit_hooks()

    def _rollback(self) -> None:
        if self.loan is not None:
            self.loan.is_dirty = True  # it may undo a reset
        super()._rollback()  # type: ignore[misc]


class _Cursor(CursorWrapper):
    db: Borrower

    def __init__(self, cursor: Any, db: Borrower) -> None:
        super().__init__(cursor, db)
        if db.loan is not None and not db.is_brief:
            db.loan.cursors.add(cursor)
            db.loan.is_dirty = db.loan.is_dirty or db.for_handler

    def execute(self, sql: Any, params: Any = None) -> Any:
        self.db.note(sql)
        return super().execute(sql, params)

    def executemany(self, sql: Any, param_list: Any) -> Any:
        self.db.note(sql)
        return super().executemany(sql, param_list)

    def callproc(self, procname: Any, params: Any = None, kparams: Any = None) -> Any:
        self.db.note(f"{procname}()")
        return super().callproc(procname, params, kparams)

    def close(self) -> None:
        try:
            self.cursor.close()
        finally:
            # The garbage collector closes the cursor of an abandoned iterator, in any thread.
            if threading.get_ident() == self.db.thread:
                self.db.return_if_idle()


class _DebugCursor(_Cursor, CursorDebugWrapper):
    pass


class PooledSession(Session):
    """The session of an attempt whose thread borrows its connections."""

    db: Borrower

    def __init__(self) -> None:
        super().__init__()
        self.db.refusal = None
        self.is_cut_off = False

    def handling(self) -> AbstractContextManager[None]:
        return self.db.handling()

    def clean_up(self) -> None:
        """A connection to another database would stay open in each of the threads."""
        for db in connections.all(initialized_only=True):
            db.queries_log.clear()
            if db is not self.db and db.connection is not None:
                close_at_once(db)

    def was_reset(self, *, is_last: bool) -> None:  # noqa: ARG002
        if self.db.loan is not None:
            self.db.loan.is_dirty = self.db.loan.is_kept = False

    @contextmanager
    def without_timeouts(self) -> Iterator[None]:
        if self.db.loan is not None:  # middleware has kept it
            self.db.loan.is_dirty = True
            self.execute(session.LIFT_TIMEOUTS)
        self.db.preamble = session.LIFT_TIMEOUTS
        yield

    def execute(self, sql: str, parameters: Any = None) -> psycopg.Cursor[Any]:
        if self.db.connection is not None:
            return super().execute(sql, parameters)
        # Not through Django's object: an ``async`` handler calls this from another thread.
        with soft_time_limit.postponed(), self.db.wrap_database_errors:
            loan = self.db.lender.lend(for_handler=False)
            try:
                return loan.raw.execute(sql, parameters, prepare=False)
            finally:
                self.db.lender.take_back(loan)

    def cancel_query(self) -> None:
        """From another thread, while the handler cannot return its connection."""
        loan = self.db.loan
        if loan is not None and loan.raw.pgconn.transaction_status == TransactionStatus.ACTIVE:
            loan.is_spoilt = True
            with suppress(psycopg.Error):
                loan.raw.cancel_safe(timeout=1)

    def cut_off(self, refusal: Callable[[], BaseException]) -> None:
        """From another thread: roll back what the handler has begun, and refuse it any query."""
        self.db.refusal, self.is_cut_off = refusal, True
        if (loan := self.db.loan) is not None:
            self.db.lender.write_off(loan)
