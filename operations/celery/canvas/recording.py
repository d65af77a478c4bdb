"""How Celery's hooks write to a chord's count, and what happens to a write during an outage.

Celery must not wait for the database, so a worker tries each write once. A failed write is kept
with the ending of the running task, and is repeated just before that ending is stored. So the
database never has the ending of a part without its count. If the worker dies first, it has neither,
and the part runs again.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from django.db import Error

from operations.celery.calls import own_connection, running
from operations.database import DatabaseUnavailable, is_outage, persistently
from operations.observability import logs

log = logs.get_logger(__name__)
T = TypeVar("T")

#: The key of the waiting writes in an attempt's details, which reach whoever stores the ending.
_DEFERRED = "chord_writes"


def now(write: Callable[[], T]) -> T:
    """Try a write once.

    :raises DatabaseUnavailable: its outcome is unknown
    """
    try:
        if running.is_in_worker():
            return own_connection.query(write, in_outage=own_connection.reraise)
        with own_connection.briefly():
            return persistently(write)
    except Error as error:  # such as a missing table, which must not fail a task either
        raise DatabaseUnavailable(str(error)) from error


def now_or_with_ending(write: Callable[[], T]) -> T:
    """Try a write, and repeat it with the running task's ending if that fails.

    :param write: must be safe to repeat, and to pickle
    :raises DatabaseUnavailable: its outcome is unknown so far
    """
    try:
        return now(write)
    except DatabaseUnavailable:
        if running.delivered.get() and (run := running.current.get()):
            run.claim.details.setdefault(_DEFERRED, []).append(write)
        raise


def store_deferred(details: dict[str, Any]) -> None:
    """Repeat the writes that wait in an attempt's details, and remove them from there."""
    try:
        for write in details.get(_DEFERRED, ()):
            persistently(write)
    except (Error, DatabaseUnavailable) as error:
        if is_outage(error):
            raise
        # It would never succeed, and the ending must be stored all the same.
        log.warning("chord_not_counted", extra={"reason": str(error)})
    details.pop(_DEFERRED, None)


@contextmanager
def outage_logged(task: str) -> Iterator[None]:
    """Log an outage instead of raising it, since Celery can go on without Sekali's count."""
    try:
        yield
    except DatabaseUnavailable as error:
        log.warning("chord_not_counted", extra={"task": task, "reason": str(error)})
