"""The state that Sekali keeps for each transaction, mainly to save round trips in a loop of calls.

Each of a transaction's first ten calls runs the same statements as a single call does, because a
project's tests may count queries.
"""

from dataclasses import dataclass, field
from typing import Any

#: After this many calls in one transaction, Sekali saves round trips by combining or skipping
#: statements.
FEW = 10

#: Maps a task's name to the task id of its first call and the number of its calls.
Tally = dict[str, tuple[str, int]]

_ATTRIBUTE = "sekali_calls"


@dataclass
class Memory:
    #: Whether the transaction has stored a ``delay()``, even if a savepoint has rolled that back.
    has_calls: bool = False
    #: How many consecutive calls this transaction has inserted successfully.
    inserts: int = 0
    #: How often this transaction's ``delay_on_commit()`` has checked whether a task accepts calls.
    questions: int = 0
    #: The latest answer to whether a task accepts calls, by task and owner. Each answer comes with
    #: the monotonic time until which it may be reused.
    admissions: dict[tuple[str, Any], tuple[Any, float]] = field(default_factory=dict)
    #: How many calls of ``delay()`` the transaction has stored since its calls were last
    #: compressed; see ``packing``.
    whole_calls: int = 0
    #: The sequence numbers of the open savepoints, and of Sekali's latest ``on_commit`` callback.
    #: ``rollbacks`` compares them to find what a rollback undoes.
    savepoints: dict[str, int] = field(default_factory=dict)
    last_hook: int = 0
    #: The calls that were made after the transaction had failed, and are not logged yet.
    doomed: Tally = field(default_factory=dict)


def memory_of(db: Any) -> Memory:
    """Return Sekali's state for the connection's open transaction, and create it if needed."""
    memory: Memory | None = vars(db).get(_ATTRIBUTE)
    if memory is None:
        memory = vars(db)[_ATTRIBUTE] = Memory()
    return memory


def forget(db: Any) -> Memory | None:
    """Remove and return the connection's :class:`Memory`, if it has one.

    Inside ``atomic()``, keep it and return None. Django rejects ``commit()`` and ``rollback()``
    there, so the transaction goes on.
    """
    return None if db.in_atomic_block else vars(db).pop(_ATTRIBUTE, None)
