""":func:`open_calls`, which finds the calls of a resource."""

from typing import Any

from operations.calling.handles import Handle
from operations.store.database import fetch_all, forks
from sekali.name_templates import storable

#: This ``ORDER BY`` keeps the planner on the index.
_OPEN = """
SELECT id, seq, kind, state, progress, created_at FROM operations_operation
WHERE resource = %(name)s AND resource <> '' AND state IN ('pending', 'running')
ORDER BY state, seq
"""


def open_calls(resource: str) -> list[Handle[Any]]:
    """Return a resource's running calls and then its waiting ones, oldest first, of all tenants.

    :param resource: a name with its values filled in, such as ``"import:7"``
    """
    # A resource such as "{pk}" invites passing the key itself.
    if not (name := str(resource)):
        raise ValueError("The name of a resource cannot be empty.")
    with forks.avoiding_inherited():
        rows = fetch_all(_OPEN, {"name": storable(name)})
    rows.sort(key=lambda row: row["state"] != "running")
    return [Handle(row["id"], row) for row in rows]
