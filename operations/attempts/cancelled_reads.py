"""Keeps a transaction usable when the soft time limit cancels a SELECT in it.

PostgreSQL can go on only from a savepoint, which must be set before anybody knows that the query is
slow. It travels in the query's round trip, and only for code that may catch the limit.

A write gets none. Each would take a transaction id of its own, and more than 64 of those in one
transaction slow down the whole server. Django would refuse to go on after a failed write anyway.
"""

import re
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from types import FrameType
from typing import Any

import psycopg
from billiard.exceptions import SoftTimeLimitExceeded
from django.db import connections
from django.db.backends.signals import connection_created
from psycopg.pq import TransactionStatus

_SAVEPOINT = "sekali_read"
_UNDO = f"ROLLBACK TO {_SAVEPOINT}; RELEASE {_SAVEPOINT}"
_SELECT = re.compile(r"[\s(]*(?:select|with)\b", re.IGNORECASE)
_MORE_THAN_A_READ = re.compile(
    r";\s*\S|\b(?:insert|update|delete|merge|into|share|pg_export_snapshot)\b", re.IGNORECASE
)
#: They name the exception, and surround every handler.
_WORKER = ("operations.", "celery.", "billiard.")
#: What each module calls the exception.
_names: dict[str, set[str]] = {}


def protect(is_in_coroutine: Callable[[], bool]) -> None:
    """Apply this to the cursors of Django's connections. Sekali's own statements use other ones.

    :param is_in_coroutine: whether the query is for a coroutine, whose stack is another thread's
    """

    def install(connection: Any, **_: Any) -> None:
        raw = connection.connection
        base = raw.cursor_factory if isinstance(raw, psycopg.Connection) else object
        # With a pool, Django announces the same connection again for each use.
        if issubclass(base, psycopg.ClientCursor) and not hasattr(base, "protects_reads"):
            raw.cursor_factory = _protecting(base, is_in_coroutine)

    connection_created.connect(install, weak=False)
    for each in connections.all(initialized_only=True):
        install(each)


@lru_cache(16)  # instrumentation may make a class for each connection
def _protecting(base: Any, is_in_coroutine: Callable[[], bool]) -> Any:
    class Cursor(base):  # type: ignore[misc]
        __slots__ = ()
        protects_reads = True

        def execute(self, query: Any, *args: Any, **kwargs: Any) -> Any:
            raw = self.connection
            if not (
                _reads_in_transaction(query, raw)
                and (is_in_coroutine() or _expects_the_limit(sys._getframe(1)))
                and not _MORE_THAN_A_READ.search(query)
            ):
                return super().execute(query, *args, **kwargs)
            query = f"SAVEPOINT {_SAVEPOINT}; {query}\n; RELEASE {_SAVEPOINT}"
            try:
                super().execute(query, *args, **kwargs)
            except SoftTimeLimitExceeded as error:
                if isinstance(error.__context__, psycopg.errors.QueryCanceled):
                    with suppress(psycopg.Error):  # it was cancelled before its savepoint
                        raw.execute(_UNDO, prepare=False)
                raise
            self.nextset()
            return self

    return Cursor


def _reads_in_transaction(query: object, raw: psycopg.Connection[Any]) -> bool:
    is_open = not raw.autocommit or raw.pgconn.transaction_status == TransactionStatus.INTRANS
    is_select = is_open and isinstance(query, str) and _SELECT.match(query)
    return bool(is_select) and not raw.pgconn.pipeline_status


def _expects_the_limit(frame: FrameType | None) -> bool:
    """Code that catches every exception also catches database errors, so it needs ``atomic()``."""
    while frame is not None:
        if not _names_of_the_limit(frame.f_globals).isdisjoint(frame.f_code.co_names):
            return True
        frame = frame.f_back
    return False


def _names_of_the_limit(namespace: dict[str, Any]) -> set[str]:
    """A module may import it under another name, or keep it in a tuple of exceptions."""
    module = str(namespace.get("__name__"))
    if (names := _names.get(module)) is None:
        aliases = (name for name, value in list(namespace.items()) if _is_the_limit(value))
        names = set() if module.startswith(_WORKER) else {SoftTimeLimitExceeded.__name__, *aliases}
        _names[module] = names
    return names


def _is_the_limit(value: object) -> bool:
    # Neither ``isinstance`` nor ``==``, which would evaluate a lazy object.
    members = value if type(value) is tuple else (value,)
    return any(member is SoftTimeLimitExceeded for member in members)
