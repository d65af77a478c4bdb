"""Django's connection object for a thread that shares a pool of connections with others.

The thread borrows a connection when Django needs one, and returns it as soon as no cursor and no
transaction is open. It keeps a connection on which it has left state, such as a changed setting.
Django's own pool would lend the connection until the end of the attempt.
"""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import cache
from typing import Any

import psycopg
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.postgresql.base import CursorDebugWrapper, DatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.db.transaction import TransactionManagementError
from django.db.utils import load_backend

from locks.transactions import close_at_once
from operations.engine.attempts import session, soft_time_limit, tenants
from operations.engine.pulling.threads.connection_pool import Checkout, Pool, Use
from operations.running.attempts import session_changes
from operations.store.database.dedicated import persistent_settings

#: Matches ``lastval()`` and ``currval()``. On a connection that was just borrowed, they would
#: return the value of another attempt.
_READS_SESSION = re.compile(r"\b(?:lastval|currval)\s*\(", re.IGNORECASE)


def new_borrower(pool: Pool) -> Any:
    """Return a connection object with which the calling thread borrows from this pool."""
    settings = persistent_settings(connections[DEFAULT_DB_ALIAS], "worker")
    db = _borrower_class(settings["ENGINE"])(settings, DEFAULT_DB_ALIAS)
    db.lender, db.thread, db.autocommit = pool, threading.get_ident(), True
    return db


@cache
def _borrower_class(engine: str) -> Any:
    return type("DatabaseWrapper", (Borrower, load_backend(engine).DatabaseWrapper), {})


class Borrower(DatabaseWrapper):
    """One thread's Django connection object. It is mixed in ahead of the project's own backend."""

    runs_operations = True
    lender: Pool
    thread: int
    checkout: Checkout | None = None
    #: Whether the thread's current queries come from a handler, and not from Sekali.
    for_handler = False
    #: Whether the thread is inside :meth:`briefly`.
    is_brief = False
    #: A function that is called after each borrowing, and raises if the attempt may make no more
    #: queries.
    guard: Callable[[], None] | None = None
    #: Whether the connection is reserved, which lasts from :meth:`reserve` until :meth:`give_back`.
    _is_reserved = False
    _holds = 0
    _has_wrappers = False

    @contextmanager
    def briefly(self) -> Iterator[None]:
        """Hold a connection for one of Sekali's own statements."""
        before = self.for_handler, self.is_brief
        self.for_handler, self.is_brief = False, True
        self._holds += 1
        try:
            self._borrow(Use.OWN)
            yield
        finally:
            self._holds -= 1
            self.for_handler, self.is_brief = before
            self.return_if_idle()

    def reserve(self, kind: object = None) -> None:
        """Wait for the connection of an atomic operation, and keep it until :meth:`give_back`.

        :param kind: identifies the operation if any of its calls will do; None if a message names
            the call
        :raises NotAdmitted: this thread should not wait any longer
        """
        self._borrow(Use.ADMISSION, kind)
        self._is_reserved = True

    def _borrow(self, use: Use, kind: object = None) -> None:
        if self.connection is None and not self.in_atomic_block:
            self._wait_for_checkout(use, kind)
        if self.for_handler and self.connection is not None and not self._is_reserved:
            session_changes.of(self.connection).is_used = True

    def _wait_for_checkout(self, use: Use, kind: object) -> None:
        if self._is_reserved:  # the reserved connection was lost, and needs a replacement
            use = Use.TRANSACTION
        with soft_time_limit.postponed(), soft_time_limit.timer().stopped():
            with self.wrap_database_errors:
                checkout = self.checkout = self.lender.lend(use, kind=kind)
            self.connection, self.autocommit = checkout.raw, True
            self.closed_in_transaction = self.needs_rollback = self.errors_occurred = False
            try:
                if self.guard is not None:  # check after the wait, since the attempt may have ended
                    self.guard()
            except BaseException:
                self.give_back()
                raise
            if not self._has_wrappers:
                self._has_wrappers = True
                self.execute_wrappers[:0] = self.lender.execute_wrappers
            if tenants.has_tenant(self):
                tenants.forget_search_path(self)

    def return_if_idle(self) -> None:
        checkout = self.checkout
        if checkout is None or self._holds or self.in_atomic_block or not self.autocommit:
            return
        if self._is_reserved or checkout.is_kept or session_changes.of(checkout.raw).has_state:
            return
        while checkout.abandoned:
            with suppress(psycopg.Error):
                checkout.abandoned.pop().close()
        # Keep the connection if the handler has begun a transaction in raw SQL, which Django
        # doesn't know of.
        has_begun = checkout.raw.pgconn.transaction_status in session.IN_TRANSACTION
        if not has_begun and all(cursor.closed for cursor in checkout.cursors):
            self.give_back()

    def give_back(self) -> None:
        self._is_reserved = False
        if self.connection is None and self.autocommit:
            return
        with soft_time_limit.postponed():
            checkout, self.checkout = self.checkout, None
            self.connection, self.autocommit = None, True
            if checkout is not None:
                # Don't reuse a connection with an open server-side cursor. That cursor would be
                # closed later, inside another thread's transaction.
                has_cursor = any(
                    hasattr(each, "name") and not each.closed for each in checkout.cursors
                )
                checkout.is_spoilt = checkout.is_spoilt or self.errors_occurred or has_cursor
                self.lender.take_back(checkout)

    def note(self, sql: object) -> None:
        """Note that the handler is about to run this statement on the borrowed connection.

        :raises TransactionManagementError: the first statement calls ``lastval()`` or ``currval()``
        """
        if (checkout := self.checkout) is None or checkout.is_used or not self.for_handler:
            return
        text = session_changes.text_of(sql, checkout.raw)
        if _READS_SESSION.search(text):
            raise TransactionManagementError(
                "On a worker with threads, each query may get another connection. Call "
                "lastval() or currval() in one transaction with the INSERT, or use RETURNING."
            )
        checkout.is_used = not (text.startswith("SET search_path") and tenants.has_tenant(self))

    @contextmanager
    def handling(self, guard: Callable[[], None]) -> Iterator[None]:
        """Run the project's code in this block.

        Afterwards, end any open transaction and return the connection.
        """
        self.for_handler, self.guard = True, guard
        if self.connection is not None:
            session_changes.of(self.connection).is_used = True
        try:
            yield
        finally:
            self.for_handler = self.is_brief = False
            self.guard, self._holds = None, 0
            if self.in_atomic_block or not self.autocommit:
                close_at_once(self)
            self.give_back()

    # --- Django's methods -------------------------------------------------------------

    def copy(self, alias: str | None = None) -> Any:
        """Return an ordinary Django connection with the same settings, outside the pool."""
        return type(self).__bases__[1](deepcopy(self.settings_dict), alias or self.alias)

    def connect(self) -> None:
        """Borrow a connection. If a handler has asked for it, keep it until the attempt ends.

        A handler that connects explicitly may hold a reference to the raw connection.
        """
        self.in_atomic_block = False
        self._borrow(Use.TRANSACTION if self.for_handler else Use.OWN)
        if self.checkout is not None and self.for_handler:
            self.checkout.is_kept = True

    def _close(self) -> None:
        """Have the pool close the borrowed connection.

        Inside ``atomic()``, the transaction's state stays, because Django expects to keep a closed
        connection until the block ends.
        """
        with soft_time_limit.postponed():
            checkout, self.checkout = self.checkout, None
            if checkout is not None:
                # Really close the connection, as without threads, so that its locks and cursors are
                # released.
                checkout.is_spoilt = True
                self.lender.take_back(checkout)
            if not self.in_atomic_block:
                self.autocommit, self.savepoint_ids, self.atomic_blocks = True, [], []

    def _cursor(self, name: str | None = None) -> Any:
        self._holds += 1
        try:
            self._borrow(Use.QUERY if self.for_handler else Use.OWN)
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
        # Keep the connection while Django runs the ``on_commit`` callbacks here, so that they don't
        # wait for another.
        self._holds += 1
        try:
            self._borrow(Use.TRANSACTION if self.for_handler else Use.OWN)
            super().set_autocommit(autocommit, *args, **kwargs)
        finally:
            self._holds -= 1
            self.return_if_idle()


class _Cursor(CursorWrapper):
    db: Borrower

    def __init__(self, cursor: Any, db: Borrower) -> None:
        super().__init__(cursor, db)
        self._checkout = db.checkout
        if db.checkout is not None and not db.is_brief:
            db.checkout.cursors.add(cursor)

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
        if threading.get_ident() == self.db.thread:
            try:
                self.cursor.close()
            finally:
                self.db.return_if_idle()
        elif self._checkout is not None and hasattr(self.cursor, "name"):
            # Leave the server-side cursor for its own thread to close. The garbage collector closes
            # an abandoned iterator in any thread, even the watchdog, which must not wait for this
            # attempt's connection.
            self._checkout.abandoned.append(self.cursor)
        else:
            self.cursor.close()


class _DebugCursor(_Cursor, CursorDebugWrapper):
    pass
