"""Limits on operators' queries, which must neither scan a large table nor run for long."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import OperationalError, transaction
from psycopg.errors import QueryCanceled

from sekali.database import sql_cursor


@contextmanager
def within(milliseconds: int) -> Iterator[None]:
    """Make the block's queries use indexes, and cancel each one after ``milliseconds``.

    With a LIMIT, the planner would choose a table scan and expect early matches, but open calls are
    all at the end of the table. The block is rolled back, so it must only read.
    """
    with transaction.atomic(), sql_cursor() as cursor:
        off = ("enable_seqscan", "enable_mergejoin", "enable_hashjoin", "jit")
        # Raise ``work_mem``, or a bitmap scan of 100,000 scattered rows must recheck whole pages.
        limits = {"work_mem": "32MB", "statement_timeout": str(milliseconds)}
        settings = (dict.fromkeys(off, "off") | limits).items()
        changes = ", ".join(f"set_config('{name}', '{value}', true)" for name, value in settings)
        cursor.execute(f"SELECT {changes}")
        yield
        transaction.set_rollback(True)  # restores the settings under ATOMIC_REQUESTS too


@contextmanager
def suppress_timeout() -> Iterator[None]:
    """Continue after the block if one of its statements is cancelled. Other errors are raised.

    Put it around :func:`within`, so that the failed transaction is rolled back first.
    """
    try:
        yield
    except OperationalError as error:
        if not isinstance(error.__cause__, QueryCanceled):
            raise
