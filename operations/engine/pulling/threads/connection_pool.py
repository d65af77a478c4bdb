"""The database connections that the threads of one process share.

Handlers may hold all connections but one, which is left for Sekali's own short statements. A thread
first waits for a *place*, the right to one connection. An *admission* is that wait for an atomic
operation whose call is not claimed yet.

The pool's size is no hard limit for an attempt that has begun. Such an attempt may hold a lock,
such as logging's, for which the holders of all connections wait. So when no connection has come
back for a moment, the pool opens an additional one, and closes it later. Psycopg's pool can do
neither.
"""

import enum
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from operator import attrgetter
from queue import SimpleQueue
from typing import Any
from weakref import WeakSet

import psycopg
from django.db import OperationalError
from psycopg.pq import TransactionStatus

from locks.leases.side_thread import has_event_loop
from operations.engine.attempts import session, soft_time_limit
from operations.observability import logs
from operations.store.database import forks, is_alive
from operations.store.database.swapping import as_default

log = logs.get_logger(__name__)

Connection = psycopg.Connection[Any]

#: Seconds after which a connection that cannot be opened counts as an outage.
CONNECT_PATIENCE = 10.0
#: Seconds between two checks of the threads that wait.
TICK = 0.1
#: Once stalled queries have been allowed a connection beyond the pool's size, later queries may use
#: that allowance for this many seconds.
LINGER = 10.0
#: Seconds after which an unused connection is closed: ``SURPLUS_IDLE`` beyond the pool's size, and
#: otherwise ``MAX_IDLE``. The last connection stays open.
SURPLUS_IDLE, MAX_IDLE = 1.0, 60.0
#: After this many ``TICK`` intervals in which no thread has got a connection to start an atomic
#: call, one thread for each operation keeps waiting. The others are freed for other work.
CROWD_PATIENCE = 10
#: For how many ``TICK`` intervals waiting threads must be stuck before the pool lends the first
#: connection beyond its size.
STALL_PATIENCE = 2
#: The factor by which a stalled queue waits longer for an additional connection, if the cause seems
#: to be a slow server.
SLOW_SERVER_FACTOR = 10


class Use(enum.Enum):
    """What a thread needs a connection for. Each use has a queue, and the queues take turns."""

    #: The connection is needed for one of Sekali's own statements.
    OWN = enum.auto()
    #: A handler's query outside a transaction. Such a query ends without waiting for another
    #: thread.
    QUERY = enum.auto()
    TRANSACTION = enum.auto()
    #: A call of an atomic operation that is not claimed yet. It can wait, so it gets no additional
    #: connection.
    ADMISSION = enum.auto()


class NotAdmitted(Exception):
    """The thread gets no connection for a new attempt.

    Either the process is stopping, or another thread already waits to run the same operation.
    """


@dataclass(eq=False)
class _Waiter:
    attempt_began: float
    #: The operation whose next due call the thread wants to run. None if the thread waits for one
    #: particular call, or for another purpose.
    kind: object = None
    #: The waiting thread blocks on this queue. It reads True when it may take a connection, and
    #: False if it will get none.
    answer: SimpleQueue[bool] = field(default_factory=SimpleQueue)


@dataclass(eq=False)
class _Queue:
    waiting: deque[_Waiter] = field(default_factory=deque)
    lent: int = 0
    #: How many connections the threads of this queue may hold even if the pool is exhausted. It is
    #: raised after a stall, and returns to 0 at ``allowed_until``.
    allowed: int = 0
    allowed_until: float = 0
    #: For how many ticks this queue's threads have waited while no connection came back for them.
    stalled: int = 0

    def tick(self) -> None:
        if self.waiting:
            self.stalled += 1
        if time.monotonic() > self.allowed_until:
            self.allowed = 0

    def allow_one_more(self) -> None:
        self.allowed, self.allowed_until = self.lent + 1, time.monotonic() + LINGER

    def likely_lock_holder(self) -> _Waiter:
        """Guess which waiting thread holds the lock that keeps the others from finishing.

        Python does not tell. Mostly it is the attempt that has come furthest, or the thread that
        has only just taken its lock, so these two take turns. After a wrong guess the queue stalls
        again, and the next thread gets a connection: a mistake costs time, and no attempt.
        """
        furthest = min(self.waiting, key=attrgetter("attempt_began"))
        latest = self.waiting[-1]
        return latest if self.lent % 2 else furthest


@dataclass(eq=False)
class Checkout:
    """The state of a pooled connection while it is lent to one thread."""

    raw: Connection
    queue: _Queue
    #: The attributes of psycopg's connection when it was lent. A reset in SQL doesn't restore them,
    #: so the connection is closed if they have changed.
    options: tuple[Any, ...]
    #: Whether the connection has run a statement of the handler.
    is_used: bool = False
    #: The handler has asked for the connection itself, and keeps it until the attempt ends.
    is_kept: bool = False
    #: Whether the connection must be closed instead of reused, for example because it had an error.
    is_spoilt: bool = False
    cursors: WeakSet[Any] = field(default_factory=WeakSet)
    #: Server-side cursors that were garbage-collected on another thread. The thread that has
    #: borrowed the connection closes them.
    abandoned: list[Any] = field(default_factory=list)


def _options(raw: Connection) -> tuple[Any, ...]:
    return raw.autocommit, raw.isolation_level, raw.read_only, raw.deferrable


class Pool:
    """Lends database connections to the threads of one process.

    :param is_stopping: returns whether the process should begin no more attempts
    """

    def __init__(self, size: int, is_stopping: Callable[[], bool]) -> None:
        self._size, self._is_stopping = size, is_stopping
        #: The execute wrappers that the project's ``connection_created`` receivers install. Each
        #: thread copies them.
        self.execute_wrappers: list[Any] = []
        self._start()

    def _start(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._queues = {use: _Queue() for use in Use}
        self._own, self._admission = self._queues[Use.OWN], self._queues[Use.ADMISSION]
        self._turns = deque(self._queues.values())
        #: How many places are taken. Some of the threads that have one may still be connecting.
        self._lent = 0
        self._checkouts: set[Checkout] = set()
        #: The unused connections, each with the time of its return, the oldest first.
        self._idle: list[tuple[Connection, float]] = []
        threading.Thread(target=self._tend, name="connection-pool", daemon=True).start()  # noqa: TID251

    def lend(self, use: Use, *, kind: object = None) -> Checkout:
        """Wait for a connection, and lend it to the calling thread.

        :raises NotAdmitted: only for ``Use.ADMISSION``
        """
        if self._pid != os.getpid():
            forks.leave_to_parent(self._idle, self._checkouts)
            self._start()
        queue, waiter = self._queues[use], _Waiter(soft_time_limit.timer().began, kind)
        with self._lock:
            queue.waiting.append(waiter)
            self._give_places()
        if not waiter.answer.get():
            raise NotAdmitted
        try:
            raw = self._connection()
        except BaseException:
            with self._lock:
                self._free_place(queue)
            raise
        checkout = Checkout(raw, queue, _options(raw))
        self._checkouts.add(checkout)
        return checkout

    def take_back(self, checkout: Checkout) -> None:
        if self._pid != os.getpid() or checkout.queue not in self._queues.values():
            return  # this is a fork, and the connection belongs to the parent
        raw = checkout.raw
        try:
            is_idle = raw.pgconn.transaction_status == TransactionStatus.IDLE
            if checkout.is_spoilt or not is_idle or _options(raw) != checkout.options:
                raw.close()
            else:
                session.reset(raw)
        except psycopg.Error:
            raw.close()
        finally:
            with self._lock:
                # Skip a connection that write_off() has already stopped counting as lent.
                if checkout in self._checkouts:
                    self._checkouts.remove(checkout)
                    if not raw.closed:
                        self._idle.append((raw, time.monotonic()))
                    self._free_place(checkout.queue)

    def write_off(self, checkout: Checkout) -> None:
        """Disconnect a stuck thread from the database, and free its place for the others."""
        with self._lock:
            if checkout not in self._checkouts:
                return
            self._checkouts.remove(checkout)
            checkout.is_spoilt = True
            # Shut down the socket instead of closing the connection. The thread may be inside
            # libpq, so the connection's memory must stay.
            with suppress(psycopg.Error, OSError):  # noqa: SIM117
                with socket.socket(fileno=os.dup(checkout.raw.fileno())) as connection:
                    connection.shutdown(socket.SHUT_RDWR)
            self._free_place(checkout.queue)

    # --- Places. The caller holds the lock. -------------------------------------------

    def _has_room(self, queue: _Queue) -> bool:
        if queue is self._own:
            return self._lent < self._size or queue.lent < max(queue.allowed, 1)
        with_handlers = self._lent - self._own.lent
        is_within_size = self._lent < self._size and with_handlers < self._size - 1
        return is_within_size or queue.lent < queue.allowed

    def _give_places(self) -> None:
        while self._admission.waiting and self._is_stopping():
            self._admission.waiting.popleft().answer.put(False)
        while ready := [each for each in self._turns if each.waiting and self._has_room(each)]:
            for queue in ready:
                queue.stalled = 0
            queue = ready[0]
            self._turns.remove(queue)
            self._turns.append(queue)
            self._give_place(queue, queue.waiting[0])

    def _give_place(self, queue: _Queue, waiter: _Waiter) -> None:
        queue.waiting.remove(waiter)
        self._lent += 1
        queue.lent += 1
        queue.stalled = 0
        waiter.answer.put(True)

    def _free_place(self, queue: _Queue) -> None:
        self._lent -= 1
        queue.lent -= 1
        self._give_places()

    # --- The pool's own thread. It must wait for no lock that a handler can hold. -----

    def _tend(self) -> None:
        reported = -MAX_IDLE
        while True:
            time.sleep(TICK)
            with self._lock:
                has_grown, unused = self._relieve_a_stalled_queue(), self._take_unused()
                self._send_spare_threads_away()
                self._give_places()
            for raw in unused:
                raw.close()
            if has_grown and time.monotonic() > reported + MAX_IDLE:
                reported = time.monotonic()
                threading.Thread(target=self._report, daemon=True).start()  # noqa: TID251

    def _relieve_a_stalled_queue(self) -> bool:
        """Allow one more connection if a queue has stalled, and return whether one has.

        The stall may be a deadlock, which the additional connection breaks.
        """
        for queue in self._queues.values():
            queue.tick()
        patience = self._patience()
        # For single statements, allow one more connection for the whole queue. A statement always
        # ends, so the waiting threads can use that connection one after another.
        for queue in (self._own, self._queues[Use.QUERY]):
            if queue.stalled >= patience:
                queue.allow_one_more()
                return True
        # For transactions, give the connection to the thread that probably holds the lock. Any
        # other thread would keep the connection, and then wait for that lock too.
        queue = self._queues[Use.TRANSACTION]
        if queue.stalled >= patience:
            self._give_place(queue, queue.likely_lock_holder())
            return True
        return False

    def _patience(self) -> int:
        """Return for how many ticks a queue may stall. Each additional connection adds a tick."""
        ticks = STALL_PATIENCE + max(self._lent - self._size, 0)
        # Wait longer if every connection is running a query. Their threads are then not blocked by
        # a Python lock, and more queries would slow the server further.
        are_all_in_queries = all(
            checkout.raw.pgconn.transaction_status == TransactionStatus.ACTIVE
            for checkout in self._checkouts.copy()
        )
        return ticks * SLOW_SERVER_FACTOR if are_all_in_queries else ticks

    def _send_spare_threads_away(self) -> None:
        """If new atomic calls get no connections, keep only one waiting thread per operation.

        The other threads get ``NotAdmitted``. Messages keep coming for calls that stay pending, and
        would otherwise take all threads away from other operations.
        """
        if self._admission.stalled >= CROWD_PATIENCE:
            kinds = set()
            for waiter in list(self._admission.waiting):
                if waiter.kind in kinds:
                    self._admission.waiting.remove(waiter)
                    waiter.answer.put(False)
                elif waiter.kind is not None:
                    kinds.add(waiter.kind)

    def _take_unused(self) -> list[Connection]:
        unused = []
        while self._idle and (opened := self._lent + len(self._idle)) > 1:
            limit = SURPLUS_IDLE if opened > self._size else MAX_IDLE
            if time.monotonic() - self._idle[0][1] < limit:
                break
            unused.append(self._idle.pop(0)[0])
        return unused

    def _report(self) -> None:
        log.warning("connections_exhausted", extra={"connections": self._size})

    # --- Connections ------------------------------------------------------------------

    def _connection(self) -> Connection:
        deadline = time.monotonic() + CONNECT_PATIENCE
        while True:
            try:
                return self._take_idle() or self._open()
            except psycopg.OperationalError, OperationalError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.25)

    def _take_idle(self) -> Connection | None:
        """Remove and return a live unused connection, or None.

        The newest is taken, so that older ones stay unused and can be closed.
        """
        while True:
            with self._lock:
                if not self._idle:
                    return None
                raw, _ = self._idle.pop()
            if is_alive(raw):
                return raw
            raw.close()

    def _open(self) -> Connection:
        """Open a connection through Django, so that the project's backend and receivers prepare it.

        That happens on the calling thread if possible. On another thread, a receiver's log line
        might wait for a lock that the calling thread holds.
        """
        if has_event_loop():  # Django doesn't allow connecting in an event loop
            with ThreadPoolExecutor(1) as helper:
                return helper.submit(self._open).result()
        db = session.new_connection()
        with as_default(db):
            try:
                db.connect()
            except Exception:
                db.close()
                raise
        raw: Connection = db.connection
        self.execute_wrappers, db.connection = db.execute_wrappers, None
        return raw
