"""Notices that an atomic task has caught an error which broke its transaction.

Django rolls such a transaction back without raising. That is harmless if the task has only read, as
when it takes a duplicate row for "already done". So the task fails only if it has lost work.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Self

from celery.exceptions import Ignore
from django.db.transaction import TransactionManagementError

from locks import transaction_end
from locks.transactions import commit_hooks, has_failed, rollback_requests
from operations.attempts.session import wrapping_queries
from operations.attempts.session_changes import text_of
from operations.celery.caller import many_calls
from operations.celery.calls.running import Run
from operations.celery.tasks import autoretry
from operations.observability import logs

log = logs.get_logger(__name__)

MESSAGE = (
    "The task has caught an error that broke its transaction, so nothing was committed. To keep "
    "its other work, put the query into its own atomic(), and catch the error outside that block. "
    "To discard the work on purpose, call transaction.set_rollback(True)."
)
#: Matches a statement that writes nothing, after any comments. A write may also follow ``WITH`` or
#: a semicolon. PostgreSQL's transaction id is no help, because ``select_for_update()`` takes one.
_NO_WRITE = re.compile(
    r"(?is)(?>[\s(]|/\*.*?\*/|--[^\n]*)*"
    r"(SELECT|WITH|VALUES|TABLE|EXPLAIN|DECLARE|FETCH|MOVE|CLOSE|SHOW|SET|RESET|LOCK"
    r"|SAVEPOINT|RELEASE|ROLLBACK)\b(?!.*[();]\s*(INSERT|UPDATE|DELETE|MERGE)\s)"
)


class LossWatch:
    """Watches the work in the open transaction of an atomic task."""

    def __init__(self, run: Run) -> None:
        self._run, self._db = run, run.claim.session.db
        self._own_hooks = len(commit_hooks(self._db))
        self._requests: list[bool] = []
        self._has_written = False
        #: The error of the latest query that has reached the database.
        self._error: Exception | None = None

    @contextmanager
    def watching(self) -> Iterator[Self]:
        self._db.rollback_exc = None  # Django never clears the error of an earlier transaction
        with wrapping_queries(self._db, self._watch), rollback_requests(self._db) as self._requests:
            yield self

    def call(self, function: Callable[[], Any]) -> Any:
        """Call the task's function. Fail as that function would, if it has lost work."""
        try:
            result = function()
        except Ignore:
            self._fail_after_loss()
            raise
        self._fail_after_loss()
        return result

    def _fail_after_loss(self) -> None:
        if error := self._judge():
            autoretry.retry_if_listed(self._run.task, error)

    def _judge(self) -> Exception | None:
        """Return the error with which the call must fail, or else log a broken transaction."""
        run, db = self._run, self._db
        # Django doesn't notice an error of raw SQL.
        if not (db.needs_rollback or has_failed(db)) or self._requests[-1:] == [True]:
            return None
        # A lost connection has its own rules; see ``lost_connections``.
        if db.connection is None or db.connection.closed:
            return None
        if self._has_work() and not (run.will_run_again or run.has_sent_retry):
            run.postponed.clear()  # a failed call is not replaced
            error = TransactionManagementError(MESSAGE)
            error.__cause__ = self._error or db.rollback_exc
            return error
        log.warning("task_rolled_back", extra={"reason": MESSAGE})
        return None

    def _has_work(self) -> bool:
        has_hooks = len(commit_hooks(self._db)) > self._own_hooks
        return self._has_written or has_hooks or bool(many_calls.memory_of(self._db).doomed)

    def _watch(
        self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
    ) -> Any:
        if self._db.needs_rollback:
            # Django refuses the query, and a loop may catch that error too. Even a read counts,
            # because the task never gets to the write that would follow.
            self._note_write()
            return execute(sql, params, many, context)
        self._error = None
        try:
            result = execute(sql, params, many, context)
        except Exception as error:
            self._error = error
            raise
        is_known = self._has_written or _NO_WRITE.match(text_of(sql, self._db.connection))
        if not is_known and context["cursor"].rowcount:
            self._note_write()
        return result

    def _note_write(self) -> None:
        if not self._has_written:
            self._has_written = True
            transaction_end.on_end(self._db, self._forget_writes, with_savepoint=True)

    def _forget_writes(self, _has_committed: bool) -> None:
        """Forget the first write when its savepoint rolls back, which undoes the later ones too."""
        self._has_written = False
