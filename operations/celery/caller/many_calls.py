"""What a transaction remembers of its calls, mainly so that a loop needs fewer round trips.

The first ten calls of a transaction run the same statements as a single one does, because a
project's tests may count those.
"""

from dataclasses import dataclass, field
from typing import Any

#: After so many calls, a transaction counts as a loop.
FEW = 10

#: By the name of a task, the task id of its first call and the number of its calls.
Tally = dict[str, tuple[str, int]]

_ATTRIBUTE = "sekali_calls"


@dataclass
class Memory:
    #: A ``delay()`` has been stored in it, although a savepoint may have taken that back.
    has_calls: bool = False
    #: For how many calls in a row the transaction was able to insert a row.
    inserts: int = 0
    #: How many calls of ``delay_on_commit()`` have asked whether they are refused.
    questions: int = 0
    #: By kind and owner, the latest admission and the monotonic time until which it holds.
    admissions: dict[tuple[str, Any], tuple[Any, float]] = field(default_factory=dict)
    #: How many calls of ``delay()`` it has stored since their hooks were last packed.
    whole_calls: int = 0
    #: The numbers that ``rollbacks`` has given to the open savepoints, and to the latest hook.
    savepoints: dict[str, int] = field(default_factory=dict)
    last_hook: int = 0
    #: The calls that were made after the transaction had failed, and are not logged yet.
    doomed: Tally = field(default_factory=dict)


def memory_of(db: Any) -> Memory:
    """Return the memory of the connection's open transaction."""
    memory: Memory | None = vars(db).get(_ATTRIBUTE)
    if memory is None:
        memory = vars(db)[_ATTRIBUTE] = Memory()
    return memory


def forget(db: Any) -> Memory | None:
    """End the transaction's memory, and return it. Django lets nothing end an open ``atomic()``."""
    return None if db.in_atomic_block else vars(db).pop(_ATTRIBUTE, None)
