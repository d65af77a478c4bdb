"""Fails an atomic task that has caught an error which broke its transaction.

Django rolls such a transaction back without raising, so the call would be done without its work.
"""

from collections.abc import Callable
from typing import Any

from celery.exceptions import Ignore

from locks.transactions import rollback_requests
from operations.celery.calls.running import Run
from operations.celery.tasks import autoretry, broken_transactions
from operations.running.attempts.session import wrapping_queries


def call_and_check(run: Run, function: Callable[[], Any]) -> Any:
    """Call the task's function. Fail as that function would, if its transaction is broken."""
    db = run.claim.session.db
    db.rollback_exc = None  # Django never clears the error of an earlier transaction
    cause: Exception | None = None

    def note_error(execute: Callable[..., Any], *arguments: Any) -> Any:
        nonlocal cause
        if not db.needs_rollback:  # or Django's refusal of this query would hide the cause
            cause = None
        try:
            return execute(*arguments)
        except Exception as error:
            cause = cause if db.needs_rollback else error
            raise

    def check() -> None:
        # A lost connection has its own rules; see ``lost_connections``.
        if db.connection is None or db.connection.closed:
            return
        is_retried = run.will_run_again or run.has_sent_retry
        if not is_retried and (error := broken_transactions.error_of(db, requests, cause)):
            run.postponed.clear()  # a failed call is not replaced
            autoretry.retry_if_listed(run.task, error)

    with wrapping_queries(db, note_error), rollback_requests(db) as requests:
        try:
            result = function()
        except Ignore:
            check()
            raise
        check()
    return result
