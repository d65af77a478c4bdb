"""The cutoff: a time before which a search for due operations ignores the entries of its index.

While a long transaction holds back vacuum, the index of waiting operations keeps an entry for each
one that has left, and every search would visit all their rows again. But the index contains
``due_at``. A process that knows that no older operation waits can skip those entries unvisited.

An operation can still appear before the cutoff, if its transaction commits late. Its wake-up or the
dispatcher then moves the cutoff back, and a full search every few seconds finds any other.
"""

import math
import time
from datetime import datetime, timedelta

#: So many entries of operations that have left make a search costly.
COSTLY = 100
#: Seconds until the next full search, for each such entry and at most.
PER_ENTRY, LONGEST = 0.005, 10.0

#: Is the operation after the cutoff? With ``OR``, a prepared plan would not check it in the index.
IS_WITHIN = "due_at >= COALESCE(%(cutoff)s::timestamptz, '-infinity')"
#: Counts the visits of this session that have found no row.
FUTILE_VISITS = """(pg_stat_get_xact_tuples_returned('operations_unsent'::regclass)
    - pg_stat_get_xact_tuples_fetched('operations_unsent'::regclass))"""


class Cutoff:
    """The cutoff of one kind in one process. It is used only while full searches are costly.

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
        """Return the time at which the next search begins, or None if it must be a full one."""
        return self._time if time.monotonic() < self._next_full_search else None

    def note_full_search(self, futile_visits: int) -> None:
        """Decide when the next full search is due, from the visits that have found no row.

        PostgreSQL normally marks an entry as dead at its first visit, and later searches skip it.
        So only visits that two searches in a row have made show that vacuum is held back.
        """
        repeated, self._futile_visits = min(futile_visits, self._futile_visits), futile_visits
        pause = min(repeated * PER_ENTRY, LONGEST) if repeated >= COSTLY else 0
        self._next_full_search = time.monotonic() + pause

    def move_to(self, oldest: datetime) -> None:
        """Set the cutoff, after a search has found that no operation is older than this."""
        self._time = oldest - self._margin

    def include(self, due_at: datetime) -> None:
        """Move the cutoff back, if that is needed to find an operation with this time."""
        self._time = self._time and min(self._time, due_at)
