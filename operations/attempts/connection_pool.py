"""The database connections that the threads of one process share.

Handlers may hold all connections but one. So Sekali's own statements, which are short, never wait
for a handler: claims are made and attempts end while long transactions exhaust the pool.
"""

import logging
import os
import socket
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any
from weakref import WeakSet

import psycopg
from django.db import DEFAULT_DB_ALIAS, connections
from psycopg.pq import TransactionStatus
from psycopg_pool import ConnectionPool

from operations.attempts import session

#: Seconds after which a connection that cannot be opened counts as an outage.
CONNECT_PATIENCE = 10.0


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


def _places(number: int) -> SimpleQueue[None]:
    """Unlike a semaphore, this has no lock that a thread could hold while it waits for the GIL."""
    places: SimpleQueue[None] = SimpleQueue()
    for _ in range(number):
        places.put(None)
    return places


class Pool:
    def __init__(self, size: int) -> None:
        self._size = size
        #: What the project's ``connection_created`` receivers install.
        self.execute_wrappers: list[Any] = []
        if (logger := logging.getLogger("psycopg.pool")).level == logging.NOTSET:  # noqa: TID251
            logger.setLevel(max(logging.WARNING, logger.getEffectiveLevel()))  # INFO: each loan
        self._last_error = ""
        #: In a handler's fork: the original's pool, which must be neither used nor closed.
        self._inherited: list[Any] = []
        self._start()

    def _start(self) -> None:
        self._pid = os.getpid()
        # Threads wait for these. So a time-out of psycopg's pool always means an outage.
        self._places = _places(self._size)
        self._places_for_handlers = _places(self._size - 1)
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

    def lend(self, *, for_handler: bool) -> Loan:
        """Wait for a connection, as long as others use them all."""
        if self._pid != os.getpid():
            self._inherited.append(self._pool)
            self._start()
        if for_handler:
            self._places_for_handlers.get()
        self._places.get()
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
            if loan.is_spoilt or not is_idle or _options(raw) != loan.options:
                raw.close()
            elif loan.is_dirty:
                session.send(raw, session.reset_statement(raw))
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
        self._places.put(None)
        if for_handler:
            self._places_for_handlers.put(None)


def _is_alive(raw: psycopg.Connection[Any]) -> bool:
    """Without a round trip: a server that ends a session sends a message, and then closes it."""
    try:
        raw.pgconn.consume_input()
        raw.pgconn.consume_input()
    except psycopg.Error:
        return False
    return not raw.closed
