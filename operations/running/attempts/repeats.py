"""Limits how often a call runs again after a deadlock or a lost lease has rolled it back.

Such a repeat uses no retry, but effects outside the database happen again. So the history records
each undone attempt with its cause, and those records are counted.
"""

import random
from typing import Any, Protocol

from operations.definitions import Kind
from operations.store.claiming import map_calls
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.ending.deferral import DEADLOCK, UNDONE_BY
from sekali.conf import conf

#: The number of the deadlock after which a call no longer runs again.
MOST_DEADLOCKS = 10


class _Attempt(Protocol):
    row: ClaimedRow
    kind: Kind
    details: dict[str, Any]


def grant(claim: _Attempt, cause: str) -> bool:
    """Return whether the call may run again. If so, its deferral will be counted."""
    if not map_calls.deciding_reruns(claim.kind, claim.row.payload).is_safe_to_repeat:
        return False
    limit = MOST_DEADLOCKS if cause == DEADLOCK else conf.SEKALI_MAX_LOSSES
    if claim.row.undone_by.count(cause) + 1 >= limit:
        return False
    claim.details[UNDONE_BY] = cause
    return True


def pause_after_deadlock(row: ClaimedRow) -> float:
    """Return seconds that grow and differ, so that the same calls don't meet again."""
    return random.uniform(0.1, 1.5 ** row.undone_by.count(DEADLOCK))  # noqa: S311
