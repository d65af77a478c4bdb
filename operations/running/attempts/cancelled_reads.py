"""Keeps a transaction usable when the soft time limit cancels a SELECT in it.

After a cancelled query, PostgreSQL can continue only from a savepoint, which must be set before
anybody knows that the query is slow. So each read of a handler gets a savepoint, sent in the same
round trip. The handler and Django's query log see only the handler's own statement and its result.

Writes get no savepoint. Each would take a transaction id of its own, and more than 64 such ids in
one transaction slow down the whole server. Django doesn't continue after a failed write anyway.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any
from weakref import WeakKeyDictionary

import psycopg
from billiard.exceptions import SoftTimeLimitExceeded
from django.db import connections
from django.db.backends.signals import connection_created
from psycopg.pq import TransactionStatus

from operations.running.attempts.session_changes import LONGEST_REMEMBERED, Reach, reach

_SAVEPOINT = "sekali_read"
_BEFORE, _AFTER = f"SAVEPOINT {_SAVEPOINT}; ", f"\n; RELEASE {_SAVEPOINT}"
_UNDO = f"ROLLBACK TO {_SAVEPOINT}; RELEASE {_SAVEPOINT}"
_SELECT = re.compile(r"[\s(]*(?:select|with)\b", re.IGNORECASE)
_MORE_THAN_A_READ = re.compile(
    r";\s*\S|\b(?:insert|update|delete|merge|into|share|pg_export_snapshot"
    r"|operations_insert_calls)\b",
    re.IGNORECASE,
)
#: In one transaction, at most this many SELECTs that call a function with possible side effects get
#: a savepoint. Such a function may write, and its savepoint then takes a transaction id.
MOST_CALLS = 50
_calls: WeakKeyDictionary[psycopg.Connection[Any], int] = WeakKeyDictionary()


def protect(is_in_handler: Callable[[], bool]) -> None:
    """Make Django's cursors put a savepoint around each read in a handler's transaction.

    Sekali's own statements use other cursors, and are not affected.

    :param is_in_handler: returns whether the soft time limit may interrupt the calling thread now
    """

    def install(connection: Any, **_: Any) -> None:
        raw = connection.connection
        base = raw.cursor_factory if isinstance(raw, psycopg.Connection) else object
        # Wrap the factory only once. A pool sends ``connection_created`` for each use.
        if issubclass(base, psycopg.ClientCursor) and not hasattr(base, "protects_reads"):
            raw.cursor_factory = _protecting(base, is_in_handler)

    connection_created.connect(install, weak=False)
    for each in connections.all(initialized_only=True):
        install(each)


# The cache is bounded, because instrumentation may make a cursor class for each connection.
@lru_cache(16)
def _protecting(base: Any, is_in_handler: Callable[[], bool]) -> Any:
    class Cursor(base):  # type: ignore[misc]
        __slots__ = ()
        protects_reads = True

        def execute(self, query: Any, *args: Any, **kwargs: Any) -> Any:
            raw = self.connection
            if raw.pgconn.transaction_status == TransactionStatus.IDLE:
                new_transaction(raw)
            if not (is_in_handler() and _gets_savepoint(query, raw)):
                return super().execute(query, *args, **kwargs)
            try:
                super().execute(_BEFORE + query + _AFTER, *args, **kwargs)
            except SoftTimeLimitExceeded as error:
                if isinstance(error.__context__, psycopg.errors.QueryCanceled):
                    # The rollback fails if the query was cancelled before the savepoint was set.
                    with suppress(psycopg.Error):
                        raw.execute(_UNDO, prepare=False)
                raise
            finally:
                # Remove the savepoint commands from the text that Django's query log reads.
                if sent := self._query:
                    own = sent.query.removeprefix(_BEFORE.encode())
                    sent.query = own.removesuffix(_AFTER.encode())
            self.nextset()
            self._results, self._iresult = [self.pgresult], 0  # type: ignore[misc]
            return self

    return Cursor


def _only_reads(query: str) -> bool:
    return bool(_SELECT.match(query)) and not _MORE_THAN_A_READ.search(query)


#: Caches the result for each SQL text, since the ORM repeats its statements.
_remembered_only_reads = lru_cache(1000)(_only_reads)


def _gets_savepoint(query: Any, raw: psycopg.Connection[Any]) -> bool:
    is_open = not raw.autocommit or raw.pgconn.transaction_status == TransactionStatus.INTRANS
    if not (is_open and isinstance(query, str)) or raw.pgconn.pipeline_status:
        return False
    if not (_remembered_only_reads if len(query) < LONGEST_REMEMBERED else _only_reads)(query):
        return False
    if reach(query) is not Reach.SESSION:  # the query calls no function with side effects
        return True
    _calls[raw] = _calls.get(raw, 0) + 1
    return _calls[raw] <= MOST_CALLS


def new_transaction(raw: psycopg.Connection[Any]) -> None:
    _calls.pop(raw, None)
