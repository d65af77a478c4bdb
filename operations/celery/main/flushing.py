"""Lets Django empty the test database while a worker that the suite has embedded is running.

After a test that commits, Django truncates all tables in one statement. The worker may still be
ending a call or looking for work, and locks its tables in another order. PostgreSQL then aborts one
of the two statements. The worker repeats its own, and this module repeats Django's.
"""

from functools import cache, partial
from typing import Any

from django.db import DEFAULT_DB_ALIAS
from django.db.backends.postgresql.operations import DatabaseOperations

from operations.store.database import persistently


@cache
def install() -> None:
    flush = DatabaseOperations.execute_sql_flush

    def flush_persistently(operations: Any, sql_list: list[str]) -> None:
        if operations.connection.alias == DEFAULT_DB_ALIAS:
            persistently(partial(flush, operations, sql_list))
        else:
            flush(operations, sql_list)

    DatabaseOperations.execute_sql_flush = flush_persistently  # type: ignore[method-assign,assignment]
