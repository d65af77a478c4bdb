"""Keeps a task's database session for the next task of the same prefork child.

A *session* here is the open connection to PostgreSQL, as opposed to the Python objects around it.
Celery closes Django's connections after each task, and a new one costs more than a short task. So
the session is reset instead, and the next ``connect()`` gets it in a new psycopg object. Django,
its backends and the receivers of ``connection_created`` all do what they do for a new connection.

A task must not be able to tell. So a session is kept only if all its statements were *harmless*,
which means that the reset undoes their effect on the session. In any doubt the session is closed as
Celery has asked.
"""

import math
import os
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary, ref

import psycopg
from celery import signals
from psycopg import generators, pq

from operations.celery.calls import own_connection
from operations.running.attempts import session, session_changes
from operations.store.database import deadline, is_alive, poolers
from operations.store.database.connecting import Connect, intercept

Raw = psycopg.Connection[Any]

#: A kept session is closed after ``LONGEST_IDLE`` seconds without a task, and is not reused once it
#: is ``OLDEST`` seconds old.
LONGEST_IDLE, OLDEST = 1.0, 60.0
#: A child starts to keep sessions only after it has made ``IN_A_ROW`` connections at most ``BUSY``
#: seconds apart, a gap that a kept session would outlast. The child must first read PostgreSQL's
#: catalogue, which costs as much as several connections.
IN_A_ROW, BUSY = 5, 0.75
#: A session is not reused if one of these server parameters has changed, because a new connection
#: may then lead to another server.
_SERVER_STATE = (b"default_transaction_read_only", b"in_hot_standby")


@dataclass
class _Database:
    """What this process knows about one set of connection parameters. Times are monotonic."""

    connected_at: float = -math.inf
    #: How many connections were opened in a row, each within ``BUSY`` seconds of the one before.
    in_a_row: int = 0
    known_until: float = -math.inf
    #: Returns whether a session can be kept after this statement. If None, no session is kept.
    is_harmless: Callable[[str], bool] | None = None

    def note_connection(self, now: float) -> None:
        is_quick = now < self.connected_at + BUSY
        self.in_a_row = self.in_a_row + 1 if is_quick else 1
        self.connected_at = now


@dataclass
class _Session:
    #: Django's connection object. The reference is weak, so that a connection which the project
    #: drops is still closed.
    db: ref[Any]
    database: _Database
    #: The connection string that psycopg has used, including the address to which the host's name
    #: resolved.
    conninfo: str
    server_state: list[bytes | None]
    until: float
    idle_since: float = 0


@dataclass
class _Connecting:
    """Offers a kept session to one ``connect()``, and records psycopg's connection string."""

    offer: tuple[Raw, _Session] | None
    conninfo: str = ""


_databases: dict[tuple[Any, ...], _Database] = {}
#: The open connections whose sessions may still be kept.
_harmless: WeakKeyDictionary[Raw, _Session] = WeakKeyDictionary()
#: The sessions that wait for the next task, by database alias. The thread that pops a session owns
#: it.
_kept: dict[str, tuple[Raw, _Session]] = {}
_has_kept = threading.Event()
#: The ids of the process and the thread that run the task. The task's forks and other threads keep
#: no sessions.
_task: ContextVar[tuple[int, int] | None] = ContextVar("keeping_task", default=None)
_is_keeping: ContextVar[bool] = ContextVar("is_keeping", default=False)
_connecting: ContextVar[_Connecting | None] = ContextVar("connecting", default=None)


def for_task() -> AbstractContextManager[object]:
    """Return a context in which this thread's new connections reuse the kept sessions."""
    _install()
    return _task.set((os.getpid(), threading.get_ident()))


def instead_of_closing(fixup: Any) -> AbstractContextManager[object]:
    """Return a context in which closing a connection keeps its session.

    It surrounds only Celery's clean-up. If a task closes a connection itself, the session ends.
    """
    return _is_keeping.set(_is_in_task() and not getattr(fixup, "db_reuse_max", None))


def _is_in_task() -> bool:
    return _task.get() == (os.getpid(), threading.get_ident())


def _briefly() -> AbstractContextManager[object]:
    return deadline.within(min(own_connection.BRIEF, own_connection.seconds_left() / 10))


def _connect(connect: Connect, db: Any, parameters: dict[str, Any]) -> Any:
    is_projects = _is_in_task() and not hasattr(db, "is_sekalis")
    if not is_projects or db.settings_dict["OPTIONS"].get("pool"):
        return connect(db, parameters)
    database, now = _database_of(parameters), time.monotonic()
    database.note_connection(now)
    connecting = _Connecting(kept := _take(db.alias, database))
    try:
        with _connecting.set(connecting):
            raw = connect(db, parameters)
    finally:
        if connecting.offer:
            connecting.offer[0].close()
    if type(raw) is not psycopg.Connection or not connecting.conninfo:
        return raw  # another library wraps the connection, so its session is never kept
    if kept and raw is kept[0]:
        _harmless[raw] = kept[1]
        return raw
    if now >= database.known_until:
        database.is_harmless = None
        if database.in_a_row >= IN_A_ROW:
            database.known_until, database.is_harmless = now + OLDEST, _inspect(raw)
    if raw.closed:  # the inspection has timed out and closed the connection
        return connect(db, parameters)
    if database.is_harmless:
        state, until = _server_state(raw), database.known_until
        _harmless[raw] = _Session(ref(db), database, connecting.conninfo, state, until)
    return raw


def _database_of(parameters: dict[str, Any]) -> _Database:
    given = [each for each in parameters.items() if isinstance(each[1], str | int)]
    key = (*given, *[(name, os.environb[name]) for name in os.environb if name[:2] == b"PG"])
    # Drop old entries before adding one. They would pile up if each connection has a new password.
    if key not in _databases:
        for old, database in list(_databases.items()):
            if database.connected_at < time.monotonic() - OLDEST:
                del _databases[old]
    return _databases.setdefault(key, _Database())


def _inspect(raw: Raw) -> Callable[[str], bool] | None:
    """Return a function that tells which statements are harmless on this database.

    Return None, so that no session is kept, behind a pooler or if few connections are free.
    """
    autocommit, raw.autocommit, is_harmless = raw.autocommit, True, None
    with suppress(psycopg.Error), _briefly():
        ask = psycopg.ClientCursor(raw).execute
        if poolers.is_direct(raw) and not ask(own_connection.IS_SCARCE).rowcount:
            is_harmless = session_changes.undone_by_reset(raw)
    if not raw.closed:
        raw.autocommit = autocommit
    return is_harmless


def _server_state(raw: Raw) -> list[bytes | None]:
    return [raw.pgconn.parameter_status(name) for name in _SERVER_STATE]


def _take(alias: str, database: _Database) -> tuple[Raw, _Session] | None:
    """Return the alias's kept session if it has been reset and still responds, or else None.

    If the alias has no kept session, the oldest session of another alias is closed to make room.
    Otherwise a project with a database for each tenant would fill its server.
    """
    if (kept := _kept.pop(alias, None)) is None:
        _end_session_of(next(iter(_kept.copy()), alias))
        return None
    (raw, its), is_usable = kept, False
    try:
        if its.database is database and time.monotonic() < its.until:
            with suppress(psycopg.Error), _briefly():
                reset = raw.wait(generators.execute(raw.pgconn))[-1]
                # Restore the login's default role, which ``DISCARD ALL`` loses in PostgreSQL's
                # releases before November 2024.
                session.send(raw, "RESET ROLE")
                is_reset = reset.status == pq.ExecStatus.COMMAND_OK
                is_usable = is_reset and _server_state(raw) == its.server_state
    finally:
        if not is_usable:
            _end(raw)
    return kept if is_usable else None


def _keep(raw: Raw) -> None:
    """Take the session out of a connection that is being closed, if the session can be reused."""
    its, pgconn = _harmless.pop(raw, None), raw.pgconn
    if not (its and (db := its.db()) and db.connection is raw and not db.errors_occurred):
        return
    is_idle = pgconn.transaction_status == pq.TransactionStatus.IDLE and not pgconn.pipeline_status
    if not is_idle or own_connection.server.is_nearly_full or time.monotonic() >= its.until:
        return
    with suppress(psycopg.Error):
        # Send the reset without waiting. :func:`_take` reads the response.
        pgconn.send_query(b"DISCARD ALL")
        # Make the old object look closed, so that a cursor which the task still holds can't reach
        # the kept session.
        raw.pgconn, raw._closed = _ended(), True
        its.idle_since = time.monotonic()
        _end_session_of(db.alias)
        _kept[db.alias] = psycopg.Connection(pgconn), its
        _has_kept.set()


@cache
def _ended() -> Any:
    # An invalid connection string gives a connection object without contacting a server.
    pgconn = pq.PGconn.connect_start(b"=")
    pgconn.finish()
    return pgconn


def _end(raw: Raw) -> None:
    is_alive(raw)  # read any pending response, or the server would log a broken connection
    raw.close()


def _end_session_of(alias: str) -> None:
    if kept := _kept.pop(alias, None):
        _end(kept[0])


def _end_kept(idle_for: float = 0) -> None:
    for alias, (_raw, its) in _kept.copy().items():
        if time.monotonic() - its.idle_since >= idle_for:
            _end_session_of(alias)


def _end_idle() -> None:
    while _has_kept.wait():
        time.sleep(LONGEST_IDLE / 4)
        _has_kept.clear()
        _end_kept(LONGEST_IDLE * 3 / 4)
        if _kept:
            _has_kept.set()


def _keep_none(**_: Any) -> None:
    """Close the kept sessions, and keep none of those that are now in use.

    This runs after a failure or retry, and at shutdown. It also runs before a fork, which would
    share the sessions with later tasks.
    """
    _harmless.clear()
    _end_kept()


def _judging(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def judged(cursor: Any, *args: Any, **options: Any) -> Any:
        raw = cursor.connection
        try:
            result = method(cursor, *args, **options)
        except BaseException:
            _harmless.pop(raw, None)
            raise
        if its := _harmless.get(raw):
            is_harmless = its.database.is_harmless
            if not (args and is_harmless and is_harmless(session_changes.text_of(args[0], raw))):
                _harmless.pop(raw, None)
        return result

    return judged


def _offered(conninfo: str) -> Raw | None:
    """Note psycopg's connection string, and return the offered session if it has the same one."""
    if connecting := _connecting.get():
        connecting.conninfo = conninfo
        if (offer := connecting.offer) and offer[1].conninfo == conninfo:
            connecting.offer = None
            return offer[0]
    return None


def _wrap_login() -> None:
    """Patch psycopg's private login method, so that it returns the offered session.

    In older versions, such as 3.3.9, that method is a generator.

    Wrapping the public ``connect()`` would not do, because a kept session must pass through it.
    ``connect()`` resolves the host's name, which may lead to another server by now. It also
    installs Django's adapters, for which a connection has no public method.
    """
    is_generator = not hasattr(psycopg.Connection, "_connect_attempt")
    name = "_connect_gen" if is_generator else "_connect_attempt"
    log_in = getattr(psycopg.Connection, name).__func__

    def function(cls: Any, /, conninfo: str, **options: Any) -> Any:
        return _offered(conninfo) or log_in(cls, conninfo, **options)

    def generator(cls: Any, /, conninfo: str = "", **options: Any) -> Any:
        return _offered(conninfo) or (yield from log_in(cls, conninfo, **options))

    setattr(psycopg.Connection, name, classmethod(generator if is_generator else function))


@cache
def _install() -> None:
    """Patch psycopg, and start the thread that closes idle sessions.

    The classes themselves are patched, so that the statements of every cursor are checked, however
    the task has made it.
    """
    close = psycopg.Connection.close

    @wraps(close)
    def keep_or_close(raw: Raw) -> None:
        if _is_keeping.get():
            _keep(raw)
        close(raw)

    intercept(_connect)
    _wrap_login()
    psycopg.Connection.close = keep_or_close  # type: ignore[method-assign,assignment]
    for name in ("execute", "executemany", "stream", "copy"):
        setattr(psycopg.Cursor, name, _judging(getattr(psycopg.Cursor, name)))
    psycopg.ServerCursor.execute = _judging(psycopg.ServerCursor.execute)  # type: ignore[method-assign]
    for signal in (signals.task_failure, signals.task_retry, signals.worker_process_shutdown):
        signal.connect(_keep_none)
    os.register_at_fork(before=_keep_none)
    threading.Thread(target=_end_idle, name="sekali-sessions", daemon=True).start()  # noqa: TID251
