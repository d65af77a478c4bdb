"""The database sessions of workers and dispatchers, and the clean state of each attempt.

A project changes nothing in ``DATABASES``. These processes adjust their own connections, so none
of this reaches the project's requests.
"""

import contextvars
import decimal
import os
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

import psycopg
from django.core.cache import caches
from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.utils import timezone, translation
from psycopg import generators
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.sql import quote

from locks.transactions import close_at_once, commit_hooks, rollback_requests
from operations.attempts import cancelled_reads, closing, session_changes, soft_time_limit, tenants
from operations.database import AfterCommit, DatabaseUnavailable, deadline, persistently, poolers
from operations.database.dedicated import persistent_settings
from operations.database.prepared import Statement
from operations.kinds import registry
from operations.kinds.kind import NO_LIMIT
from sekali.conf import conf

T = TypeVar("T")

_INSPECT = """
SELECT pg_backend_pid(), current_setting('default_transaction_isolation'),
    version() ~* 'windows|visual|mingw'
"""

_SESSION_SETTINGS = """
SELECT name, setting FROM pg_settings WHERE source = 'session'
    AND name NOT IN ('transaction_isolation', 'transaction_read_only', 'transaction_deferrable')
UNION ALL SELECT name, value FROM unnest(%s::text[]) AS name, current_setting(name, true) AS value
WHERE value <> ''
"""

# DISCARD ALL would also drop the prepared statements, and cannot run in a transaction.
_RESET = ("RESET SESSION AUTHORIZATION", "RESET ALL", "DISCARD TEMP", "UNLISTEN *")
IN_TRANSACTION = (TransactionStatus.INTRANS, TransactionStatus.INERROR)
#: PgBouncer keeps these for each client; the last two only if it is told to.
_TRACKED = (
    *("TimeZone", "DateStyle", "client_encoding", "standard_conforming_strings"),
    *("application_name", "IntervalStyle", "search_path"),
)
#: A Celery task keeps the project's values of these.
_QUERY_TIMEOUTS = ("lock_timeout", "statement_timeout")
#: Settling depends on these. The order matters, since a change of user resets the role.
_FOR_SETTLING = (
    *("session_authorization", "role", "search_path", "session_replication_role"),
    *("synchronous_commit", "TimeZone", "DateStyle", "IntervalStyle", *_QUERY_TIMEOUTS),
)
_SET_IF_DIFFERENT = """
SELECT set_config(name, value, {is_local}) FROM (VALUES {values}) AS own (name, value)
WHERE current_setting(name) <> value;
"""
_IS_SET = re.compile(r"\s*(SET\s|SELECT\s+(pg_catalog\.)?set_config\b)", re.IGNORECASE)


class SessionLost(DatabaseUnavailable):
    """The connection has ended, and with it settings or locks on which the attempt may rely."""


@dataclass
class _Statements:
    #: Restores the state that the session had before any handler ran.
    reset: list[str]
    #: Restores what settling needs, until the transaction ends.
    for_settling: str = ""
    #: Put the worker's time-outs for queries in force, or the project's.
    limit: str = ""
    lift: str = ""
    is_lifted: bool = False
    #: Behind a pooler: set the time-outs for one transaction, with or without those for queries.
    begin: str = ""
    begin_lifted: str = ""

    @cached_property
    def reset_in_pipeline(self) -> list[Statement]:
        return [Statement(sql.replace("%", "%%"), {}) for sql in self.reset]


_statements: WeakKeyDictionary[psycopg.Connection[Any], _Statements] = WeakKeyDictionary()
#: The statements of the project's ``connection_created`` receivers.
_on_connect: list[str] = []


def configure(role: str) -> None:
    """Give this process and its forks persistent connections with time-outs.

    :param role: ``worker`` or ``dispatcher``
    """
    conf.SEKALI_ROLE = role
    db: Any = connections[DEFAULT_DB_ALIAS]
    db.close()
    db.close_pool()
    db.settings_dict.update(persistent_settings(db, role))
    db.queries_log.clear()
    db.force_debug_cursor = True  # until the first connection, to find ``_on_connect``
    connection_created.connect(_set_up)


def open_connection(db: BaseDatabaseWrapper) -> psycopg.Connection[Any]:
    """Connect a new object of Django, in any thread of a process that is configured."""
    db.force_debug_cursor = True
    db.connect()
    raw: psycopg.Connection[Any] = db.connection
    return raw


def reset_statement(raw: psycopg.Connection[Any]) -> str:
    return "".join(f"{sql}\n;" for sql in _statements[raw].reset)


def reset(raw: psycopg.Connection[Any]) -> None:
    """Undo whatever the project's code has changed in the session, if it has had the session."""
    if session_changes.of(raw).is_used:
        send(raw, reset_statement(raw))
        _note_reset(raw)


def _note_reset(raw: psycopg.Connection[Any]) -> None:
    session_changes.of(raw).clear()
    _statements[raw].is_lifted = False


def is_lifted(raw: psycopg.Connection[Any]) -> bool:
    return _statements[raw].is_lifted


def set_timeouts(raw: psycopg.Connection[Any], *, lifted: bool) -> None:
    """Outside a transaction: give queries the project's time-outs, or else the worker's."""
    own = _statements[raw]
    if own.lift and own.is_lifted != lifted:
        send(raw, own.lift if lifted else own.limit)
        own.is_lifted = lifted


def send(raw: psycopg.Connection[Any], sql: str) -> None:
    """Run statements without the cost of a cursor, which would read the result of each."""
    with raw.lock:
        _send_locked(raw, sql)


def _send_locked(raw: psycopg.Connection[Any], sql: str) -> None:
    encoding = raw.info.encoding
    raw.pgconn.send_query(sql.encode(encoding))
    with deadline.unless_busy():
        result = raw.wait(generators.execute(raw.pgconn))[-1]
    if result.status == ExecStatus.FATAL_ERROR:
        error = psycopg.errors.error_from_result(result, encoding)
        raise psycopg.OperationalError(str(error)) if raw.closed else error


def _set_up(connection: BaseDatabaseWrapper, **_: Any) -> None:
    if connection.alias != DEFAULT_DB_ALIAS:
        return
    if connection.force_debug_cursor:
        connection.force_debug_cursor = False
        _on_connect[:] = [query["sql"] for query in connection.queries]
    with deadline.unless_busy():
        _adjust(connection)


def _adjust(connection: BaseDatabaseWrapper) -> None:
    raw = connection.connection
    backend, isolation, on_windows = raw.execute(_INSPECT).fetchone()
    pooled = not poolers.is_direct(raw, backend)
    timeouts = {
        "lock_timeout": conf.DATABASE_LOCK_TIMEOUT,
        "idle_in_transaction_session_timeout": conf.DATABASE_IDLE_IN_TRANSACTION_TIMEOUT,
        "statement_timeout": conf.DATABASE_STATEMENT_TIMEOUT,
        # Stops the query of a process that was killed, which would keep its locks.
        "client_connection_check_interval": 0 if on_windows else 1,
    }
    if conf.SEKALI_ROLE == "worker":
        # Handlers keep the project's isolation level, and may spend their time limit in a query.
        limits = [kind.time_limit for kind in registry.kinds() if kind.time_limit < NO_LIMIT]
        timeouts["statement_timeout"] = max([timeouts["statement_timeout"], *limits])
        if raw.isolation_level is None and isolation != "read committed" and not pooled:
            raw.isolation_level = psycopg.IsolationLevel[isolation.upper().replace(" ", "_")]
    else:
        raw.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
    sets = {
        name: f"SET {'LOCAL' if pooled else 'SESSION'} {name} = {min(limit * 1000, 2**31 - 1):.0f};"
        for name, limit in timeouts.items()
    }
    limit = "".join(sets.pop(name) for name in _QUERY_TIMEOUTS)
    others = "".join(sets.values())
    if pooled:
        reset = _resetting_pooled(connection)
        _remember(connection, _Statements(reset, begin=others + limit, begin_lifted=others))
    else:
        lift = restoring(raw, _QUERY_TIMEOUTS, is_local=False)
        isolation_level = "SET default_transaction_isolation = 'read committed'"
        raw.execute(others + limit + isolation_level, prepare=False)
        _remember(connection, _Statements(_resetting(raw), settling(raw), limit, lift))


def _remember(db: BaseDatabaseWrapper, statements: _Statements) -> None:
    _statements[db.connection] = statements
    session_changes.watch(db.connection, has_tenant=tenants.has_tenant(db))


def settling(raw: psycopg.Connection[Any]) -> str:
    """The statement that brings back the present values of what settling depends on."""
    return restoring(raw, _FOR_SETTLING, is_local=True)


def restoring(raw: psycopg.Connection[Any], names: tuple[str, ...], *, is_local: bool) -> str:
    read = "SELECT name, current_setting(name) FROM unnest(%s::text[]) AS name"
    return _setting(dict(psycopg.ClientCursor(raw).execute(read, [[*names]])), is_local=is_local)


def _setting(settings: dict[str, str | None], *, is_local: bool) -> str:
    values = ", ".join(f"({quote(name)}, {quote(value)})" for name, value in settings.items())
    return _SET_IF_DIFFERENT.format(values=values, is_local=is_local)


def _resetting(raw: psycopg.Connection[Any]) -> list[str]:
    # PostgreSQL does not list settings with names like ``app.tenant``.
    custom = {name for sql in _on_connect for name in re.findall(r"\w+(?:\.\w+)+", sql)}
    restore = "".join(
        f", set_config({quote(name)}, {quote(value)}, false)"
        for name, value in raw.execute(_SESSION_SETTINGS, [[*custom, "role"]])
    )
    return [*_RESET, f"SELECT pg_advisory_unlock_all(){restore}"]


def _resetting_pooled(db: BaseDatabaseWrapper) -> list[str]:
    """Restores what this client has asked for. The session's settings may be another client's."""
    own = {name: db.connection.info.parameter_status(name) for name in _TRACKED}
    own["role"] = db.settings_dict["OPTIONS"].get("assume_role")
    sets = filter(_IS_SET.match, _on_connect)
    return [*_RESET, "SELECT pg_advisory_unlock_all()", _setting(own, is_local=False), *sets]


def _with_deadline(db: BaseDatabaseWrapper, name: str) -> AbstractContextManager[None]:
    """For one method. The queries of a handler and of its hooks have only its time limits."""
    method = getattr(db, name)

    def bounded() -> None:
        raw = db.connection
        if raw is not None and raw.pgconn.transaction_status in IN_TRANSACTION:
            with deadline.unless_busy():
                method()
        else:  # mostly the last statement has taken the COMMIT along
            method()

    return closing.replaced(db, name, bounded)


class Session:
    """The database connection as one attempt uses it."""

    def __init__(self) -> None:
        # Not ``django.db.connection``, which is a different connection in the heartbeat's thread.
        self.db: Any = connections[DEFAULT_DB_ALIAS]
        self._rollbacks: list[bool] = []
        self._pid = os.getpid()
        self._is_lifted = self._has_middleware_state = self._may_reconnect = False
        #: The connection has ended while it had state.
        self._is_lost = False
        #: What the handler got when it tried to go on after that. It ends the attempt.
        self.refusal: SessionLost | None = None

    @property
    def in_transaction(self) -> bool:
        return bool(self.db.in_atomic_block)

    @property
    def is_busy(self) -> bool:
        """Whether another statement would have to wait, as during a ``COPY`` or a stream."""
        status = self._status()
        if status is None:
            return False
        return status == TransactionStatus.ACTIVE or bool(self.db.connection.lock.locked())

    @property
    def rollback_requested(self) -> bool:
        """Whether the handler called ``set_rollback(True)``, as opposed to hiding an error."""
        is_sound = self._status() in (TransactionStatus.IDLE, TransactionStatus.INTRANS)
        return self._rollbacks[-1:] == [True] and is_sound and transaction.get_rollback()

    @property
    def may_commit_early(self) -> bool:
        """Whether a statement may take the COMMIT along, which ``atomic()`` would send next."""
        is_plain = getattr(self.db.commit, "__func__", None) is BaseDatabaseWrapper.commit
        hooks = (hook for _, hook, _ in commit_hooks(self.db))
        is_awaited = any(hasattr(hook, "needs_djangos_commit") for hook in hooks)
        return is_plain and not (is_awaited or self.db.savepoint_ids)

    @property
    def ends_with_commit(self) -> bool:
        """Whether the commit leaves only the claim's own hook to run, and a plain reset."""
        is_plain = not (session_changes.of(self._raw()).is_changed or tenants.has_tenant(self.db))
        return is_plain and len(commit_hooks(self.db)) == 1

    @property
    def is_replaceable(self) -> bool:
        """Whether the attempt could go on with another connection."""
        return not self._has_state()

    @contextmanager
    def resetting_behind_commit(self) -> Iterator[None]:
        """If a statement of this block takes the COMMIT along, the reset shares its round trip."""
        raw = self._raw()
        after_commit = self.db.sekali_after_commit = AfterCommit(_statements[raw].reset_in_pipeline)
        try:
            yield
        finally:
            self.db.sekali_after_commit = None
        if after_commit.has_run:
            _note_reset(raw)

    def run(self, handler: Callable[[], T]) -> T:
        """Run a handler so that it leaves nothing behind for the next one."""

        def isolated() -> T:
            translation.deactivate()
            timezone.deactivate()
            with (
                self.handling(),
                soft_time_limit.blamed(),
                decimal.localcontext(),
                tenants.restored(),
                session_changes.watching_iterators(self.db),
                closing.sparing_transactions(self.db),
                closing.only_if(self.db, self._may_close),
            ):
                return handler()

        caches.all()  # cache clients created in the copied context would not be reused
        try:
            return contextvars.copy_context().run(isolated)
        finally:
            self._is_lifted = self._has_middleware_state = self._is_lost = False
            self.refusal = None
            self.clean_up()

    def handling(self) -> AbstractContextManager[None]:
        """Surrounds the handler. The state to return to must be known before it runs."""
        self._hand_over()
        connect = self.db.connect

        def reconnect() -> None:
            self.check_state()
            connect()
            self._hand_over()
            self._set_timeouts()

        return closing.replaced(self.db, "connect", reconnect)

    def _hand_over(self) -> None:
        self._statements()
        session_changes.of(self._raw()).is_used = True

    def middleware_entered(self) -> None:
        self._has_middleware_state = self._has_state()

    def _has_state(self) -> bool:
        return (raw := self.db.connection) is not None and session_changes.of(raw).has_state

    def _may_close(self) -> bool:
        """A handler may give up its own state by closing the connection, but not middleware's."""
        if self._has_state():
            if self.db.connection.closed:
                self._is_lost = True
            elif self._has_middleware_state:
                self._is_lost = self.db.in_atomic_block
                return self._is_lost
        return True

    def check_state(self) -> None:
        """
        :raises SessionLost: the attempt must not go on with another connection
        """
        if self._is_lost and not self._may_reconnect and os.getpid() == self._pid:
            self.refusal = SessionLost(
                "The database connection was lost. Middleware or the handler had run SQL on it "
                "that may have made settings or taken locks, so the attempt cannot use another."
            )
            raise self.refusal

    @contextmanager
    def reconnecting(self) -> Iterator[None]:
        """This block needs none of the session's state. It saves a finished call from a repeat."""
        self._may_reconnect = True
        try:
            yield
        finally:
            self._may_reconnect = False
            if self._is_lost:
                self.db.close()

    @contextmanager
    def without_timeouts(self) -> Iterator[None]:
        """Until the attempt ends, queries have the project's time-outs and not the worker's."""
        self._is_lifted = True
        persistently(self._set_timeouts)
        yield

    def _set_timeouts(self) -> None:
        if (raw := self.db.connection) is not None and raw in _statements:
            with self.db.wrap_database_errors:
                set_timeouts(raw, lifted=self._is_lifted)

    @contextmanager
    def transaction(self, step: str) -> Iterator[None]:
        """A plain ``transaction.atomic()``, with time-outs also behind a pooler."""
        with (
            _with_deadline(self.db, "_commit"),
            _with_deadline(self.db, "_rollback"),
            transaction.atomic(),
            rollback_requests(self.db) as self._rollbacks,
            closing.refused(self.db),
        ):
            cancelled_reads.new_transaction(self._raw())
            if begin := self._begin():
                self.execute(begin)
            yield
            self.before_commit(step)

    def _begin(self) -> str:
        own = self._statements()
        return own.begin_lifted if self._is_lifted else own.begin

    def before_commit(self, step: str) -> None:
        """The place where ``operations.testing`` simulates a crash."""

    def on_commit(self, function: Callable[[], None]) -> None:
        """Like ``transaction.on_commit``, but a test's own transaction does not count."""
        if self.in_transaction:
            transaction.on_commit(function)
        else:
            function()

    def before_fence(self, *, is_last: bool) -> None:
        """Keep what the handler has set from the statement that settles, and from other clients."""
        self.db.validate_no_broken_transaction()
        if sql := self.sql_before_fence(is_last=is_last):
            self._send(sql)
            if self._begin():  # a rollback would undo the reset, so one still follows
                session_changes.of(self._raw()).has_state = False
            if tenants.has_tenant(self.db):
                tenants.set_search_path(self.db, with_public=is_last)

    def sql_before_fence(self, *, is_last: bool) -> str:
        """Mostly there is none. Deferred triggers run first, so that they see the settings.

        A changed role or search path must not keep the last transaction from settling. It is set
        aside only until the commit, because locks and settings must last for ``on_commit`` hooks
        and middleware. A pooler, though, passes the session on at the commit.
        """
        own, begin, raw = self._statements(), self._begin(), self._raw()
        if not (begin or (is_last and session_changes.of(raw).is_changed)):
            return ""
        # If the handler made no query, this saves the round trip that psycopg takes for BEGIN.
        is_open = self._status() != TransactionStatus.IDLE
        first = "SET CONSTRAINTS ALL IMMEDIATE" if is_open else "BEGIN"
        return f"{first}; {reset_statement(raw) + begin if begin else own.for_settling}"

    def clean_up(self) -> None:
        """Reset the default connection, and close all that a handler may have left unusable."""
        for db in connections.all(initialized_only=True):
            if not db.force_debug_cursor:
                db.queries_log.clear()  # it grows with DEBUG
            if db.connection is not None and not (db is self.db and self._can_be_kept()):
                close_at_once(db)

    def _can_be_kept(self) -> bool:
        if self.db.autocommit and self._status() == TransactionStatus.IDLE:
            with suppress(Error):
                self.reset()
                return True
        return False

    def reset(self) -> None:
        self._statements()
        was_used = session_changes.of(raw := self._raw()).is_used
        with self.db.wrap_database_errors:
            reset(raw)
        self._set_timeouts()
        if was_used and tenants.has_tenant(self.db):
            tenants.set_search_path(self.db)

    def remember_settings(self) -> None:
        """Take the session's present settings as those to return to."""
        raw = self._raw()
        with self.db.wrap_database_errors:
            _remember(self.db, _Statements(_resetting(raw), settling(raw)))

    def keep_alive(self) -> None:
        """From the heartbeat's thread: restart the server's timer for an idle transaction.

        So a live handler may wait as long as it likes, while a frozen process loses its locks.
        An empty query takes no snapshot, and Django and its wrappers never see it.
        """
        if (raw := self.db.connection) is None:
            return
        # Psycopg holds its lock during a query or a commit. Its execute() would wait for that,
        # and might then begin a new transaction.
        if not raw.lock.acquire(blocking=False):
            return
        try:
            is_idle = raw.pgconn.transaction_status in IN_TRANSACTION
            with suppress(psycopg.Error):  # a pipeline; or dead, which the handler will notice
                if is_idle and self.db.connection is raw:  # among threads, it may be another's
                    _send_locked(raw, "")
        finally:
            raw.lock.release()

    def execute(self, sql: str, parameters: Any = None) -> psycopg.Cursor[Any]:
        """Run a statement past Django's wrappers. This also works from an ``async`` handler."""
        with self.db.wrap_database_errors, deadline.unless_busy():
            return psycopg.ClientCursor(self._raw()).execute(sql, parameters)

    def _send(self, sql: str) -> None:
        raw = self._raw()
        with self.db.wrap_database_errors:
            send(raw, sql)

    def _raw(self) -> psycopg.Connection[Any]:
        if self.db.connection is None:
            self.db.ensure_connection()
        raw: psycopg.Connection[Any] = self.db.connection
        return raw

    def _status(self) -> int | None:
        raw = self.db.connection
        return None if raw is None else int(raw.pgconn.transaction_status)

    def _statements(self) -> _Statements:
        raw = self._raw()
        if raw not in _statements:  # this process has not called configure()
            self.remember_settings()
        return _statements[raw]
