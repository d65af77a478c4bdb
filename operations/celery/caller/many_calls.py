"""What a transaction remembers of its calls, so that a loop of them needs fewer round trips.

The first ten calls of a transaction run the same statements as a single one does, because a
project's tests may count those.
"""

from dataclasses import dataclass, field
from typing import Any

#: After so many calls, a transaction counts as a loop.
FEW = 10

_ATTRIBUTE = "sekali_calls"


@dataclass
class Memory:
    #: For how many calls in a row the transaction was able to insert a row.
    inserts: int = 0
    #: How many calls of ``delay_on_commit()`` have asked whether they are refused.
    questions: int = 0
    #: By kind and owner, the latest admission and the monotonic time until which it holds.
    admissions: dict[tuple[str, Any], tuple[Any, float]] = field(default_factory=dict)


def memory_of(db: Any) -> Memory:
    """Return the memory of the connection's open transaction."""
    memory: Memory | None = vars(db).get(_ATTRIBUTE)
    if memory is None:
        memory = vars(db)[_ATTRIBUTE] = Memory()
    return memory


def forget(db: Any) -> None:
    """Call this when the transaction ends."""
    vars(db).pop(_ATTRIBUTE, None)
