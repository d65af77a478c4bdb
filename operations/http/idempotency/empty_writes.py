"""Finds the tables in which a view's statements have changed no row.

PostgreSQL can't tell without a statement before the view: its row counts include the connection's
earlier transactions, and the key's own row has already given the transaction an id.
"""

import re
from typing import Any

#: Matches a single statement that writes to one table, and captures the table's name.
_WRITE = re.compile(r'\s*(?:update|delete\s+from|insert\s+into)\s+"?(\w+)[^;]*;?\s*')


class EmptyWrites:
    """A Django execute wrapper, which contains the names of those tables."""

    #: Sekali's own statements may bypass this wrapper, and so keep their short way to the server.
    only_watches = True

    def __init__(self) -> None:
        self._tables: set[str] = set()
        #: The other statements that may have written.
        self._others: set[str] = set()

    def __call__(self, execute: Any, sql: Any, values: Any, many: bool, context: Any) -> Any:
        result = execute(sql, values, many, context)
        if not (text := str(sql)).startswith("SELECT"):
            if context["cursor"].rowcount == 0 and (write := _WRITE.fullmatch(text.lower())):
                self._tables.add(write[1])
            else:
                self._others.add(text.lower())
        return result

    def __contains__(self, table: str) -> bool:
        named = re.compile(rf"^\s*call\b|\b{re.escape(table.lower())}\b")
        return table.lower() in self._tables and not any(map(named.search, self._others))
