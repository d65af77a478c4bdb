"""Keeps the search for due work cheap while a long transaction holds back vacuum.

The index of waiting operations then keeps an entry for each one that has left, and every search
would visit all their rows again. But the index has ``due_at``. A process that knows that nothing
has been due for longer than some time, its *horizon*, passes older entries without a visit.

An operation can appear behind the horizon, if its transaction commits late. Its wake-up moves the
horizon back, and a full search every few seconds finds any other.
"""

import math
import time
from datetime import datetime, timedelta

#: So many entries of operations that have left make a search costly.
COSTLY = 100
#: Seconds until the next full search, for each such entry and at most.
PER_ENTRY, LONGEST = 0.005, 10.0

#: With ``OR``, a prepared plan would not check this in the index.
IS_WITHIN = "due_at >= COALESCE(%(horizon)s::timestamptz, '-infinity')"
#: Counts the visits of this session that have found no row.
FUTILE_VISITS = """(pg_stat_get_xact_tuples_returned('operations_unsent'::regclass)
    - pg_stat_get_xact_tuples_fetched('operations_unsent'::regclass))"""


class Horizon:
    """That of one kind.

    :param margin: the seconds for which an operation is usually due before others can see it
    """

    def __init__(self, margin: float) -> None:
        self._margin = timedelta(seconds=margin)
        self._time: datetime | None = None
        self._futile_visits, self._next_full_search = 0, -math.inf

    @property
    def is_needed(self) -> bool:
        """Whether the last full search has visited many rows that no longer wait."""
        return self._futile_visits >= COSTLY

    def for_a_search(self) -> datetime | None:
        """None: make a full one."""
        return self._time if time.monotonic() < self._next_full_search else None

    def note_full_search(self, futile_visits: int) -> None:
        """Normally a visit marks its entry as dead. Only what the next search repeats counts."""
        repeated, self._futile_visits = min(futile_visits, self._futile_visits), futile_visits
        pause = min(repeated * PER_ENTRY, LONGEST) if repeated >= COSTLY else 0
        self._next_full_search = time.monotonic() + pause

    def move_to(self, oldest: datetime) -> None:
        """Nothing has been due since before this time."""
        self._time = oldest - self._margin

    def include(self, due_at: datetime) -> None:
        self._time = self._time and min(self._time, due_at)
