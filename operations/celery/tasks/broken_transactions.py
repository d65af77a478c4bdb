"""The rule that an atomic task fails if its transaction is broken, on a worker or eagerly."""

from typing import Any

from django.db.transaction import TransactionManagementError

from locks.transactions import has_failed

_MESSAGE = (
    "The task has caught an error that broke its transaction, so nothing was committed. Put the "
    "query into its own 'with transaction.atomic():', and catch the error outside that block. For "
    "a row that may exist already, use get_or_create(). An atomic task can discard its work on "
    "purpose with transaction.set_rollback(True)."
)


def error_of(db: Any, requests: list[bool], cause: Exception | None = None) -> Exception | None:
    """Return the task's error if its transaction is broken, unless it has asked for the rollback.

    :param requests: the list of ``rollback_requests()``
    """
    # Django doesn't notice an error of raw SQL, so ask the connection too.
    if not (db.needs_rollback or has_failed(db)) or requests[-1:] == [True]:
        return None
    error = TransactionManagementError(_MESSAGE)
    error.__cause__ = cause or db.rollback_exc
    return error
