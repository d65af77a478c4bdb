""":func:`open_calls`, which finds the calls of a resource."""

from typing import Any

from operations.database import fetch_all, forks
from operations.kinds import marked_names
from operations.kinds.kind import shortened
from operations.python_api.handles import Handle

#: The inner ``ORDER BY`` keeps the planner on the index.
_OPEN = """
SELECT found.* FROM unnest(%(names)s::text[]) AS names (name), LATERAL (
    SELECT id, seq, kind, state, progress, created_at FROM operations_operation
    WHERE resource = name AND state IN ('pending', 'running') ORDER BY state, seq
) AS found
ORDER BY state = 'pending', seq
"""


def open_calls(resource: str) -> list[Handle[Any]]:
    """Return a resource's running calls and then its waiting ones, oldest first, of all tenants.

    :param resource: a name with its values filled in, such as ``"import:7"``
    """
    # A resource such as "{pk}" invites passing the key itself.
    if not (name := str(resource)):
        raise ValueError("The name of a resource cannot be empty.")
    if "\0" in name:
        return []
    spellings = marked_names.spellings(marked_names.unmarked(name), whole_numbers=True)
    with forks.avoiding_inherited():
        rows = fetch_all(_OPEN, {"names": list({shortened(each) for each in (name, *spellings)})})
    return [Handle(row["id"], row) for row in rows]
