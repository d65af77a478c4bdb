"""Keeps the *cutoff*: a search for due calls skips index entries whose ``due_at`` is earlier.

While a long transaction holds back vacuum, the index of waiting calls keeps a stale entry for each
call that has stopped waiting, and every search would visit all those rows again. But the index
contains ``due_at``. A process that knows that no older call waits can skip those entries.

A call can still appear before the cutoff, if its transaction commits late. The call's message or
the dispatcher then moves the cutoff back. A *full search*, without the cutoff, runs every few
seconds and finds any other such call.
"""

import math
import time
from datetime import datetime, timedelta

#: A search counts as costly if it visits at least this many stale index entries.
COSTLY = 100
#: The next full search waits ``PER_ENTRY`` seconds for each stale entry, up to ``LONGEST`` seconds.
PER_ENTRY, LONGEST = 0.005, 10.0

#: The call's ``due_at`` is not before the cutoff, if there is one. With ``OR`` instead of
#: ``COALESCE``, a prepared plan would not check this condition in the index.
IS_WITHIN = "due_at >= COALESCE(%(cutoff)s::timestamptz, '-infinity')"
#: Counts the entries of ``operations_unsent`` that this connection has read without finding a row.
FUTILE_VISITS = """(pg_stat_get_xact_tuples_returned('operations_unsent'::regclass)
    - pg_stat_get_xact_tuples_fetched('operations_unsent'::regclass))"""


class Cutoff:
    """One process's cutoff for one operation, which applies only while full searches are costly.

    :param margin: the seconds for which a call is usually due before other processes can see it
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
        """Return the cutoff for the next search, or None if a full search is due."""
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
        """Let later searches skip the calls that were due before ``oldest``, less the margin.

        Call this after a search has found that no such call is waiting.
        """
        self._time = oldest - self._margin

    def include(self, due_at: datetime) -> None:
        """Move the cutoff back, if that is needed to find a call with this ``due_at``."""
        self._time = self._time and min(self._time, due_at)
