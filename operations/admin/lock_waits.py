"""Lets an action in the admin give up on a lock, and name the session that holds it."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from uuid import UUID

from django.db import transaction

from operations.operators.diagnostics.figures import blockers
from sekali.conf import conf
from sekali.database import sql_cursor


class GaveUp(Exception):
    """A wait for a lock has timed out. The message tells the operator who holds the lock."""


@contextmanager
def limited(calls: Collection[UUID]) -> Iterator[None]:
    """Change these calls in a transaction that waits only a limited time for a lock.

    :raises GaveUp: the transaction has been rolled back
    """
    try:
        with transaction.atomic(), sql_cursor() as cursor:
            cursor.execute(f"SET LOCAL lock_timeout = {round(conf.DATABASE_LOCK_TIMEOUT * 1000)}")
            yield
    except Exception as error:
        if not blockers.is_timeout(error):
            raise
        raise GaveUp(blockers.after_timeout(calls)) from error
