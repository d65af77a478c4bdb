"""Runs queries that take the first few entries of an index, however large that index is.

Statistics that are older than a backlog make PostgreSQL expect a single row. Reading another index
and sorting its rows then seems just as cheap, although it reads the whole backlog.
"""

from django.db import transaction

from operations.store.database import INDEXES_ONLY, Row, deadline, execute, fetch_all


def fetch_in_index_order(sql: str, parameters: Row) -> list[Row]:
    """Run a read-only query with a plan that sorts only where no index has the order."""
    with deadline.unless_busy(), transaction.atomic():
        execute(f"{INDEXES_ONLY} SET LOCAL enable_sort = off", {})
        rows = fetch_all(sql, parameters)
        # Roll back to undo ``SET LOCAL``, which would otherwise last for the caller's transaction.
        transaction.set_rollback(True)
    return rows
