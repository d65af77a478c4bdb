"""Refuses the async ORM's writes under an ``asyncio.run()`` inside a call's transaction.

That loop occupies the thread which has the transaction. So asgiref runs the queries on its global
thread, where a write would commit at once, and again after each retry.

That thread can't borrow the call's connection. The loop's thread still uses the connection, for
``delay()`` or after a time-out, and its statements would land in the other thread's savepoints.
"""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

from asgiref.sync import SyncToAsync
from django.db import DEFAULT_DB_ALIAS, InternalError, connections, transaction
from psycopg.errors import ReadOnlySqlTransaction

from locks.transactions import has_failed
from operations.running.attempts.session import wrapping_queries

_MISSES_TRANSACTION = (
    "Inside asyncio.run(), this write would miss the call's transaction, and a retry would repeat "
    "it. Declare the function with async def, or replace asyncio.run(work()) by "
    "async_to_sync(work)()."
)

_current: ContextVar[refusing_writes | None] = ContextVar("refusing_writes", default=None)


class refusing_writes:  # noqa: N801
    """A context manager for the project's code in a transaction that Sekali has begun.

    This is a class because ``@contextmanager`` would cost each attempt much more.
    """

    def __enter__(self) -> None:
        _watch_global_thread()
        #: A coroutine on a loop that the project keeps may outlive the block, with its context.
        self.is_open = True
        self._token = _current.set(self)

    def __exit__(self, *_: object) -> None:
        self.is_open = False
        _current.reset(self._token)


@cache
def _watch_global_thread() -> None:
    executor: Any = SyncToAsync.single_thread_executor
    original = executor.submit

    def submit(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        if (block := _current.get()) and block.is_open:
            function = partial(_without_writes, function)
        future: Future[Any] = original(function, *args, **kwargs)
        return future

    executor.submit = submit


def _without_writes(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    db = connections[DEFAULT_DB_ALIAS]
    with wrapping_queries(db, _read_only) if db.vendor == "postgresql" else nullcontext():
        return function(*args, **kwargs)


def _read_only(
    execute: Callable[..., Any], sql: str, params: Any, many: bool, context: dict[str, Any]
) -> Any:
    """Let PostgreSQL tell a write from a read. A setting would outlast the query in PgBouncer."""
    db = context["connection"]
    try:
        with transaction.atomic() if db.get_autocommit() else nullcontext():
            if not has_failed(db):  # otherwise only the rollback of a savepoint can follow
                with db.wrap_database_errors:
                    db.connection.execute("SET TRANSACTION READ ONLY", prepare=False)
            return execute(sql, params, many, context)
    except InternalError as error:
        if isinstance(error.__cause__, ReadOnlySqlTransaction):
            raise RuntimeError(_MISSES_TRANSACTION) from error
        raise
