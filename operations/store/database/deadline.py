"""Deadlines in the client, for a database that hangs or a proxy that stalls its connections.

The server's own timeouts are of no use then, and TCP notices nothing. There are two deadlines:

- :func:`within` is strict, for code that has something better to do than to wait.
- :func:`unless_busy` applies to all of Sekali's statements. A statement may rightly wait for a lock
  or run long, so a second connection first asks the server whether it is working on the statement.

Both limit the time without a response in each round trip, and the time to connect. When a deadline
expires, the connection is closed and ``OperationalError`` is raised. The statement may still have
committed. Other queries of the project have no deadline.
"""

import math
import time
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, NamedTuple

import psycopg
from psycopg.abc import PQGen
from psycopg.errors import ConnectionTimeout
from psycopg.pq import TransactionStatus

from operations.store.database import poolers
from sekali import fork_gate
from sekali.error_causes import causes_of

#: After ``USUAL`` seconds without a response, a second connection asks whether the server is busy.
#: The server has ``TO_RESPOND`` seconds to answer that question.
USUAL, TO_RESPOND = 10.0, 3.0
#: Seconds to connect to a server that is slow, but works. Logging in takes longer than a statement.
TO_CONNECT = 6.0
#: Seconds after which a thread that connects is taken to wait for the server, and to hold no lock.
HANDSHAKE = 0.5
#: The most seconds that one wait counts towards a deadline. Psycopg wakes up ten times a second, so
#: a longer wait means that this process itself was held up.
_LONGEST_GAP = 0.5
_AT_WORK = nullcontext()

#: Finds a row if the server is working on the unanswered statement. Behind a pooler the server
#: process is unknown, so any statement of this user that is old enough counts. The role is reset
#: because only the login's own role sees its activity, and ``ALTER ROLE`` may have set another.
_IS_BUSY = """
SET LOCAL ROLE NONE;
SELECT FROM pg_stat_activity
WHERE state IN ('active', 'disabled') AND wait_event_type IS DISTINCT FROM 'Client'
  AND CASE WHEN %(is_direct)s THEN pid = %(silent)s
    ELSE usename = session_user AND query_start < now() - interval '1 second' END
"""


class NoResponse(psycopg.OperationalError):
    """A deadline has expired."""


class _Limits(NamedTuple):
    strict: float = math.inf
    unless_busy: float = math.inf
    #: The seconds that opening a connection may take inside :func:`within`.
    to_connect: float = math.inf
    #: The monotonic time by which every wait must end.
    until: float = math.inf

    def longest_wait(self) -> float:
        return min(self.strict, max(self.until - time.monotonic(), 0))


_NONE = _Limits()
_limits: ContextVar[_Limits] = ContextVar("database_deadlines", default=_NONE)


def within(
    seconds: float, *, to_connect: float | None = None, in_all: float = math.inf
) -> AbstractContextManager[object]:
    """Return a context that waits at most ``seconds`` for each response of the database.

    If such contexts are nested, the shortest limit applies.

    :param to_connect: another limit for opening a connection, such as ``TO_CONNECT``
    :param in_all: the seconds from now by which all responses must have come
    """
    outer = _limits.get()
    to_connect = min(to_connect or seconds, outer.to_connect)
    until = min(time.monotonic() + in_all, outer.until)
    return _limits.set(_Limits(min(seconds, outer.strict), outer.unless_busy, to_connect, until))


def unless_busy(seconds: float | None = None) -> AbstractContextManager[object]:
    """Like :func:`within`, but wait for as long as the server says that it is at work.

    :param seconds: by default the limit of the enclosing block, or else ``USUAL``
    """
    outer = _limits.get()
    if not seconds and outer.unless_busy < math.inf:
        return _limits.set(outer)
    usual = min(seconds or USUAL, outer.unless_busy)
    return _limits.set(_Limits(outer.strict, usual, outer.to_connect, outer.until))


def is_strict() -> bool:
    """Whether this code runs inside :func:`within`."""
    return _limits.get().strict < math.inf


def time_to_connect() -> float:
    """Return the seconds that connecting may take, or infinity outside :func:`within`."""
    return _limits.get().to_connect


def has_expired(error: BaseException | None) -> bool:
    """Whether a deadline is the cause of this error."""
    return any(isinstance(each, NoResponse | ConnectionTimeout) for each in causes_of(error))


def _watched(raw: psycopg.Connection[Any], exchange: PQGen[Any], limits: _Limits) -> PQGen[Any]:
    """Wrap psycopg's generator for a round trip, and raise ``NoResponse`` at the deadline.

    Only consecutive waits after which the socket was not ready count towards the deadline.
    """
    silence, give_up_at, ask_at = 0.0, limits.longest_wait(), limits.unless_busy
    try:
        step = next(exchange)
        while True:
            began = time.monotonic()
            # Don't rest during a quick query, around which the project may hold a lock.
            with fork_gate.resting() if silence else _AT_WORK:
                ready = yield step
                waited = time.monotonic() - began
            if ready or raw.pgconn.transaction_status != TransactionStatus.ACTIVE:
                silence, give_up_at, ask_at = 0.0, limits.longest_wait(), limits.unless_busy
            else:
                silence += min(waited, _LONGEST_GAP)
            if silence > give_up_at:
                raise _abandon(raw, silence)
            if silence > ask_at:
                ask_at += limits.unless_busy
                if not _is_busy(raw):
                    # Give up after one more wait, since the statement may have finished just now.
                    give_up_at = silence
            step = exchange.send(ready)
    except StopIteration as end:
        return end.value


def _is_busy(raw: psycopg.Connection[Any]) -> bool:
    """Ask on a second connection whether the server may be working on the statement of ``raw``.

    A server that responds with an error counts as busy.
    """
    info = raw.info
    server: dict[str, Any] = {"host": info.host, "hostaddr": info.hostaddr, "port": info.port}
    server |= {"password": info.password, "connect_timeout": math.ceil(TO_CONNECT)}
    try:
        connect = fork_gate.resting(after=HANDSHAKE)(psycopg.connect)
        with (
            _limits.set(_Limits(TO_RESPOND)),
            connect(info.dsn, autocommit=True, **server) as other,
        ):
            sessions = {"is_direct": poolers.is_direct(other), "silent": info.backend_pid}
            cursor = psycopg.ClientCursor(other).execute(_IS_BUSY, sessions)
            cursor.nextset()
            return cursor.rowcount > 0
    except psycopg.Error as error:
        # An error from the server shows that it is alive. For example, it may have no free
        # connection, or hide ``pg_stat_activity``.
        return error.sqlstate is not None or "FATAL" in str(error)


def _abandon(raw: psycopg.Connection[Any], silence: float) -> NoResponse:
    # Cancel the statement before closing. If it is waiting for a lock, it would otherwise stay on
    # the server and run much later.
    if psycopg.capabilities.has_cancel_safe():
        with suppress(psycopg.Error):
            raw.cancel_safe(timeout=0.2)
    raw.pgconn.finish()
    return NoResponse(f"The database has not responded for {silence:.0f} s.")


def with_connect_timeout(parameters: dict[str, Any]) -> dict[str, Any]:
    """Return psycopg's parameters with the ``connect_timeout`` that the current deadline allows."""
    limits = _limits.get()
    configured = float(parameters.get("connect_timeout") or 0)
    usual = max(limits.unless_busy, TO_CONNECT) if limits.strict == math.inf else math.inf
    seconds = min(limits.to_connect, configured or usual)
    if seconds == math.inf:
        return parameters
    return parameters | {"connect_timeout": math.ceil(seconds)}


def limit_pool(db: Any) -> None:
    """Make a strict deadline also apply to the wait for a connection of Django's pool."""
    if is_strict() and db.pool and "getconn" not in vars(db.pool):
        db.pool.getconn = partial(_take_within, db.pool)


def _take_within(pool: Any, timeout: float | None = None) -> Any:
    """Take a connection from Django's pool, waiting no longer than the strict deadline.

    This replaces the pool's ``getconn()``, to which Django passes no timeout.
    """
    timeout = min(pool.timeout if timeout is None else timeout, _limits.get().strict)
    return type(pool).getconn(pool, timeout)


def _install() -> None:
    """Patch psycopg to enforce the deadlines, since it has no hook for this."""
    wait = psycopg.Connection.wait

    @wraps(wait)
    def wait_within(raw: Any, gen: Any, *args: Any, **kwargs: Any) -> Any:
        if (limits := _limits.get()) is _NONE and hasattr(raw, "is_sekalis"):
            limits = _Limits(unless_busy=USUAL)
        return wait(raw, gen if limits is _NONE else _watched(raw, gen, limits), *args, **kwargs)

    psycopg.Connection.wait = wait_within  # type: ignore[method-assign,assignment]


_install()
