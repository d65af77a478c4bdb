"""What PostgreSQL does for the statements on operations that some code runs."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from django.db import connection, transaction
from psycopg.rows import tuple_row

from operations.store.database import INDEXES_ONLY


@dataclass
class Statement:
    """One statement that was run, and its cost when it was run before in a test transaction.

    :param rows: the most rows that one step of the plan touched
    :param pages: pages of 8 KiB that the whole plan touched
    """

    sql: str
    rows: float
    pages: int


@contextmanager
def explained(about: str = "operations_operation") -> Iterator[list[Statement]]:
    """Collect the statements that the block runs through Django's connection.

    :param about: a text that they contain
    """
    found: list[Statement] = []

    def explain(execute: Any, sql: Any, parameters: Any, many: bool, context: Any) -> Any:
        if about in sql and not many and not sql.startswith("ANALYZE"):
            with transaction.atomic(), connection.connection.cursor(row_factory=tuple_row) as own:
                if sql.startswith(INDEXES_ONLY):
                    own.execute(INDEXES_ONLY)
                query = sql.removeprefix(INDEXES_ONLY)
                own.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {query}", parameters)
                ((answer,),) = own.fetchall()
                transaction.set_rollback(True)
            plan = (json.loads(answer) if isinstance(answer, str) else answer)[0]["Plan"]
            pages = plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]
            found.append(Statement(sql, max(_rows_touched(plan)), pages))
        return execute(sql, parameters, many, context)

    with connection.execute_wrapper(explain):
        yield found


def _rows_touched(plan: dict[str, Any]) -> Iterator[float]:
    """By each step of a plan."""
    removed = sum(value for name, value in plan.items() if name.startswith("Rows Removed by"))
    yield (plan["Actual Rows"] + removed) * plan["Actual Loops"]
    for part in plan.get("Plans", []):
        yield from _rows_touched(part)
