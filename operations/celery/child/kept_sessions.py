"""Keeps a task's database session for the next task of the same prefork child.

Celery closes Django's connections after each task, and a new one costs more than a short task. So
the session is reset instead, and the next ``connect()`` gets it in a new object of psycopg. Django,
its backends and the receivers of ``connection_created`` all do what they do for a new connection.

A task must not be able to tell, so in any doubt the session is closed as Celery has asked.
"""

import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary, ref

import psycopg
from celery import signals
from psycopg import generators, pq

from operations.attempts import session, session_changes
from operations.celery.calls import own_connection
from operations.database import deadline, is_alive, poolers
from operations.database.connecting import Connect, intercept

Raw = psycopg.Connection[Any]

#: Seconds for which a session waits for the next task, and after which none is used again.
LONGEST_IDLE, OLDEST = 1.0, 60.0
#: Reading the catalogue costs as much as several connections. So a child does it only after it has
#: made ``IN_A_ROW`` connections at most ``BUSY`` seconds apart, which a kept session would outlast.
IN_A_ROW, BUSY = 5, 0.75
#: If one of these changes, a new connection may lead to another server.
_SERVER_STATE = (b"default_transaction_read_only", b"in_hot_standby")


@dataclass
class _Database:
    """What this process knows of one set of parameters. Times are on the monotonic clock."""

    connected_at: float = -math.inf
    #: How many connections have quickly followed one another, up to the latest.
    in_a_row: int = 0
    known_until: float = -math.inf
    #: Judges a statement. With None, no session is kept.
    is_harmless: Callable[[str], bool] | None = None

    def note_connection(self, now: float) -> None:
        is_quick = now < self.connected_at + BUSY
        self.in_a_row = self.in_a_row + 1 if is_quick else 1
        self.connected_at = now


@dataclass
class _Session:
    #: Weak, so that a connection which the project drops is still closed.
    db: ref[Any]
    database: _Database
    #: As psycopg has connected, so with the address that the host's name had.
    conninfo: str
    server_state: list[bytes | None]
    until: float
    idle_since: float = 0


@dataclass
class _Connecting:
    """Passes a kept session to psycopg, and learns how psycopg connects."""

    offer: tuple[Raw, _Session] | None
    conninfo: str = ""


_databases: dict[tuple[Any, ...], _Database] = {}
#: The open connections whose sessions may still be kept.
_harmless: WeakKeyDictionary[Raw, _Session] = WeakKeyDictionary()
#: By alias. Whoever pops a session owns it.
_kept: dict[str, tuple[Raw, _Session]] = {}
_has_kept = threading.Event()
#: The process and the thread of the running task. Its forks and its other threads keep nothing.
_task: ContextVar[tuple[int, int] | None] = ContextVar("keeping_task", default=None)
_is_keeping: ContextVar[bool] = ContextVar("is_keeping", default=False)
_connecting: ContextVar[_Connecting | None] = ContextVar("connecting", default=None)


@contextmanager
def _set(variable: ContextVar[Any], value: object) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def for_task() -> AbstractContextManager[None]:
    """In this block, new connections take the kept sessions."""
    _install()
    return _set(_task, (os.getpid(), threading.get_ident()))


def instead_of_closing(fixup: Any) -> AbstractContextManager[None]:
    """In this block Celery closes connections. A task that closes its own means it."""
    return _set(_is_keeping, _is_in_task() and not getattr(fixup, "db_reuse_max", None))


def _is_in_task() -> bool:
    return _task.get() == (os.getpid(), threading.get_ident())


def _briefly() -> AbstractContextManager[None]:
    return deadline.within(min(own_connection.BRIEF, own_connection.seconds_left() / 10))


def _connect(connect: Connect, db: Any, parameters: dict[str, Any]) -> Any:
    is_projects = _is_in_task() and not hasattr(db, "is_sekalis")
    if not is_projects or db.settings_dict["OPTIONS"].get("pool"):
        return connect(db, parameters)
    database, now = _database_of(parameters), time.monotonic()
    database.note_connection(now)
    connecting = _Connecting(kept := _take(db.alias, database))
    try:
        with _set(_connecting, connecting):
            raw = connect(db, parameters)
    finally:
        if connecting.offer:
            connecting.offer[0].close()
    if type(raw) is not psycopg.Connection or not connecting.conninfo:
        return raw  # another library stands in between
    if kept and raw is kept[0]:
        _harmless[raw] = kept[1]
        return raw
    if now >= database.known_until:
        database.is_harmless = None
        if database.in_a_row >= IN_A_ROW:
            database.known_until, database.is_harmless = now + OLDEST, _inspect(raw)
    if raw.closed:  # the inspection has taken too long
        return connect(db, parameters)
    if database.is_harmless:
        state, until = _server_state(raw), database.known_until
        _harmless[raw] = _Session(ref(db), database, connecting.conninfo, state, until)
    return raw


def _database_of(parameters: dict[str, Any]) -> _Database:
    given = [each for each in parameters.items() if isinstance(each[1], str | int)]
    key = (*given, *[(name, os.environb[name]) for name in os.environb if name[:2] == b"PG"])
    if key not in _databases:  # a password may be new for each connection
        for old, database in list(_databases.items()):
            if database.connected_at < time.monotonic() - OLDEST:
                del _databases[old]
    return _databases.setdefault(key, _Database())


def _inspect(raw: Raw) -> Callable[[str], bool] | None:
    """Learn which statements are harmless, unless the server has a pooler or few connections."""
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
    """Return the kept session if it has been reset, and still responds.

    If the alias has none, the oldest session makes room for the new connection. Otherwise a project
    with a database for each tenant would fill its server.
    """
    if (kept := _kept.pop(alias, None)) is None:
        _end_session_of(next(iter(_kept.copy()), alias))
        return None
    (raw, its), is_usable = kept, False
    try:
        if its.database is database and time.monotonic() < its.until:
            with suppress(psycopg.Error), _briefly():
                reset = raw.wait(generators.execute(raw.pgconn))[-1]
                # Before the releases of November 2024, the reset loses the login's default role.
                session.send(raw, "RESET ROLE")
                is_reset = reset.status == pq.ExecStatus.COMMAND_OK
                is_usable = is_reset and _server_state(raw) == its.server_state
    finally:
        if not is_usable:
            _end(raw)
    return kept if is_usable else None


def _keep(raw: Raw) -> None:
    """Take the session out of a connection that is being closed, unless it must end."""
    its, pgconn = _harmless.pop(raw, None), raw.pgconn
    if not (its and (db := its.db()) and db.connection is raw and not db.errors_occurred):
        return
    is_idle = pgconn.transaction_status == pq.TransactionStatus.IDLE and not pgconn.pipeline_status
    if not is_idle or own_connection.server.is_nearly_full or time.monotonic() >= its.until:
        return
    with suppress(psycopg.Error):
        pgconn.send_query(b"DISCARD ALL")  # the task that has ended does not wait for it
        # Whatever the task still holds, such as a cursor, now belongs to a closed connection.
        raw.pgconn, raw._closed = _ended(), True
        its.idle_since = time.monotonic()
        _end_session_of(db.alias)
        _kept[db.alias] = psycopg.Connection(pgconn), its
        _has_kept.set()


@cache
def _ended() -> Any:
    pgconn = pq.PGconn.connect_start(b"=")  # this is invalid, so it reaches no server
    pgconn.finish()
    return pgconn


def _end(raw: Raw) -> None:
    is_alive(raw)  # with an unread response, the server would log a broken connection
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
    """After a failure, and before a fork, which would share the sessions with later tasks."""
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
    """Note where psycopg is about to log in, and return the offered session if it is from there."""
    if connecting := _connecting.get():
        connecting.conninfo = conninfo
        if (offer := connecting.offer) and offer[1].conninfo == conninfo:
            connecting.offer = None
            return offer[0]
    return None


def _wrap_login() -> None:
    """Let psycopg take the offered session. Older versions, such as 3.3.9, use a generator.

    Wrapping the public ``connect()`` would not do, because a kept session must pass through it. It
    resolves the host's name, which may lead to another server by now. It also installs Django's
    adapters, for which a connection has no public method.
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
    """Patch the classes, so that no cursor gets past them, however the task has made it."""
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
    threading.Thread(target=_end_idle, name="sekali-sessions", daemon=True).start()
