"""Queries for people, which must neither scan a large table nor run for long."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import transaction

from sekali.database import sql_cursor


@contextmanager
def within(milliseconds: int) -> Iterator[None]:
    """Read through indexes, and cancel each statement that takes longer than this.

    With a LIMIT the planner expects a table scan to find matches early, but open operations are
    all at the end of the table.
    """
    with transaction.atomic(), sql_cursor() as cursor:
        for setting in ("enable_seqscan", "enable_mergejoin", "enable_hashjoin", "jit"):
            cursor.execute(f"SET LOCAL {setting} = off")
        # With less, a bitmap of 100,000 scattered rows degrades to whole pages.
        cursor.execute("SET LOCAL work_mem = '32MB'")
        cursor.execute(f"SET LOCAL statement_timeout = {milliseconds}")
        yield
        transaction.set_rollback(True)  # restores the settings under ATOMIC_REQUESTS too
