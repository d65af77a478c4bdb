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
from functools import wraps
from types import FrameType
from typing import Any

import psycopg
from billiard.exceptions import SoftTimeLimitExceeded
from psycopg.pq import TransactionStatus

_SAVEPOINT = "sekali_read"
_SELECT = re.compile(r"[\s(]*(?:select|with)\b", re.IGNORECASE)
_MORE_THAN_A_READ = re.compile(
    r";\s*\S|\b(?:insert|update|delete|merge|into|share|pg_export_snapshot)\b", re.IGNORECASE
)
#: They name the exception, and surround every handler.
_WORKER = ("operations.", "celery.", "billiard.")


def protect(is_in_coroutine: Callable[[], bool]) -> None:
    """
    :param is_in_coroutine: whether the query is for a coroutine, whose stack is another thread's
    """
    execute = psycopg.ClientCursor.execute

    @wraps(execute)
    def protected(cursor: Any, query: Any, *args: Any, **kwargs: Any) -> Any:
        raw = cursor.connection
        if not (
            _reads_in_transaction(query, raw)
            and (is_in_coroutine() or _expects_the_limit(sys._getframe(1)))
            and not _MORE_THAN_A_READ.search(query)
        ):
            return execute(cursor, query, *args, **kwargs)
        query = f"SAVEPOINT {_SAVEPOINT}; {query}\n; RELEASE {_SAVEPOINT}"
        try:
            execute(cursor, query, *args, **kwargs)
        except SoftTimeLimitExceeded as error:
            if isinstance(error.__context__, psycopg.errors.QueryCanceled):
                with suppress(psycopg.Error):  # it was cancelled before its savepoint
                    raw.execute(f"ROLLBACK TO {_SAVEPOINT}; RELEASE {_SAVEPOINT}", prepare=False)
            raise
        cursor.nextset()
        return cursor

    psycopg.ClientCursor.execute = protected  # type: ignore[method-assign,assignment]


def _reads_in_transaction(query: object, raw: psycopg.Connection[Any]) -> bool:
    is_open = not raw.autocommit or raw.pgconn.transaction_status == TransactionStatus.INTRANS
    is_select = is_open and isinstance(query, str) and _SELECT.match(query)
    return bool(is_select) and not raw.pgconn.pipeline_status


def _expects_the_limit(frame: FrameType | None) -> bool:
    """Code that catches every exception also catches database errors, so it needs ``atomic()``."""
    while frame is not None:
        is_named = SoftTimeLimitExceeded.__name__ in frame.f_code.co_names
        if is_named and not str(frame.f_globals.get("__name__")).startswith(_WORKER):
            return True
        frame = frame.f_back
    return False
