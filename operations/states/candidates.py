"""The candidates of a kind: the operations that a worker process will try to claim next.

Finding them costs more than claiming one. So a process searches once, keeps the result for a
moment, and gives each claim the next few. Its threads share that list. This reserves nothing:
another worker may take any of them, and the claim checks every condition again.
"""

import math
import threading
import time
import uuid
from collections import deque
from collections.abc import Set
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from typing import NamedTuple

from operations.database import Pipelined, Row
from operations.kinds import Kind
from operations.states import claims, next_up, rates
from operations.states.claimed_row import ClaimedRow
from operations.states.claims import ClaimRequest
from operations.states.cutoff import Cutoff

#: Seconds for which a search is used, and so for which a new operation can be overtaken.
FRESH = 0.05
#: Seconds that it is used for each page that it has read, and at most.
PER_PAGE, LONGEST = 0.002, 1.0
#: The fewest candidates of a claim, and the most.
FEW, MANY = 8, 512


class Early(NamedTuple):
    """A claim that is sent behind the commit of the attempt before."""

    candidates: list[Row]
    pipelined: Pipelined


@dataclass
class LastSearch:
    """How long the result of a search is good.

    A search starts at the head of an index, which keeps the entries of past operations until a
    vacuum. The more of those it has passed, the longer its result is used.
    """

    at: float = -math.inf
    pages: int = 0
    #: It has found all operations that were due.
    is_complete: bool = False

    @property
    def fresh_until(self) -> float:
        return self.at + min(max(FRESH, self.pages * PER_PAGE), LONGEST)

    @property
    def is_fresh(self) -> bool:
        return time.monotonic() < self.fresh_until

    @property
    def is_too_costly_to_repeat(self) -> bool:
        return self.pages * PER_PAGE > FRESH and self.is_fresh

    def expire(self) -> None:
        self.at = -math.inf


class Demand:
    """How many operations to ask for, judging by the last claims.

    All processes go down the same list. A claim needs enough candidates to get past those that the
    others have taken since its process last claimed, or its statement is wasted.
    """

    def __init__(self) -> None:
        #: The most candidates that a recent claim has found taken.
        self.taken_by_others = 0.0
        self._used_since_search = 0

    def note_claim(self, *, skipped: int, used: int) -> None:
        self.taken_by_others = max(skipped, 0.9 * self.taken_by_others)
        self._used_since_search += used

    def for_a_claim(self) -> int:
        return min(FEW + int(3 * self.taken_by_others), MANY)

    def for_a_search(self) -> int:
        """Return how many rows to search for: a little more than was used of the last result."""
        used, self._used_since_search = self._used_since_search, 0
        return min(self.for_a_claim() + used * 5 // 4, next_up.PAGE)


class Candidates:
    """The result of the last search for one kind, and the claims that use it up."""

    def __init__(self, kind: Kind) -> None:
        self.kind = kind
        #: The last time at which a limit or a dependency held the kind, as wake-ups have told.
        self.held_at: datetime | None = None
        #: A search has found operations of which other workers may not know.
        self.has_news = False
        self._rows: deque[Row] = deque()
        self._last_search, self._demand = LastSearch(), Demand()
        self._cutoff = Cutoff(margin=0.1)
        self._last_claimed: Row | None = None
        #: The first guards the rows. The second lets only one thread search at a time.
        self._lock, self._searching = threading.Lock(), threading.Lock()

    @property
    def is_fresh(self) -> bool:
        return self._last_search.is_fresh

    def peek(self, count: int) -> list[uuid.UUID]:
        with self._lock:
            return [row["id"] for row in islice(self._rows, count)]

    def has_more(self) -> bool:
        """Whether an operation may be able to start."""
        return bool(self.is_fresh and self._rows) or self._search()

    def add(self, row: Row) -> None:
        """Note a new operation. It is next if the last search has left nothing else."""
        self._cutoff.include(row["due_at"])
        with self._lock:
            # A search does not see throttled operations, which have waited for the same room.
            if self._last_search.is_complete and not self._rows and not self.kind.rate_key:
                self._rows.append(row)

    def continue_with(self, id: uuid.UUID, resource: str) -> None:
        """Note an operation whose resource has just become free for it."""
        with self._lock:
            self._rows.appendleft({"id": id, "resource": resource})

    # --- Claiming ---------------------------------------------------------------------

    def claim_early(self, request: ClaimRequest) -> Early | None:
        """Choose what to claim behind a commit. :meth:`claim` reads the result."""
        if not (rows := self._remembered()):
            return None
        return Early(
            rows, Pipelined(request.statement(_ids(rows), on_resources=_have_resources(rows)))
        )

    def claim(self, request: ClaimRequest, early: Early | None = None) -> ClaimedRow | None:
        """Claim the next operation that can start, if there is one.

        A try fails because others have taken all its candidates, or because the first free one must
        wait. Those behind that one may have to wait too, so the next searches are *thorough*: they
        set all of them aside together.
        """
        passed: set[uuid.UUID] = set()
        thorough = False
        rows, pipelined = early or (self._candidates(passed, thorough), None)
        while rows and len(passed) < next_up.PAGE:
            on_resources = _have_resources(rows)
            tried, claimed = request.first_of(
                _ids(rows), on_resources=on_resources, pipelined=pipelined
            )
            used = self._forget_up_to(tried, rows)
            if claimed:
                self._note_turn(used[-1])
                return claimed
            if tried and not thorough:
                thorough = True
                self._last_search.expire()
            else:
                passed.update(_ids(used))
            rows, pipelined = self._candidates(passed, thorough), None
        return None

    def _candidates(self, passed: Set[uuid.UUID], thorough: bool) -> list[Row]:
        rows = self._remembered()
        while not rows and self._search(passed, thorough):  # other threads may use up a search
            rows = self._take()
        return rows

    def _remembered(self) -> list[Row]:
        return self._take() if self._has_enough() else []

    def _has_enough(self) -> bool:
        """Whether to go on with this result. Others have probably taken its last few rows."""
        taken = 0 if self._last_search.is_complete else self._demand.taken_by_others
        return self.is_fresh and len(self._rows) > taken

    def _take(self) -> list[Row]:
        with self._lock:
            rows = list(islice(self._rows, self._demand.for_a_claim()))
            if rows:  # so that another thread does not try the same one at the same time
                self._rows.popleft()
        return rows

    def _forget_up_to(self, tried: uuid.UUID | None, rows: list[Row]) -> list[Row]:
        """Return the candidates that a claim has skipped, followed by the one that it has tried."""
        ids = _ids(rows)
        skipped = len(ids) if tried is None else ids.index(tried)
        used = set(ids[: skipped + 1])
        with self._lock:
            self._demand.note_claim(skipped=skipped, used=len(used))
            while self._rows and self._rows[0]["id"] in used:
                self._rows.popleft()
        if skipped and self.kind.unique:
            claims.note_locked(ids[:skipped])
        return rows[: skipped + 1]

    def _note_turn(self, row: Row) -> None:
        if "tenant" in row:  # which one from ``continue_with`` lacks
            self._last_claimed, next_up.served[self.kind.name] = row, row["tenant"]

    # --- Searching --------------------------------------------------------------------

    def _search(self, passed: Set[uuid.UUID] = frozenset(), thorough: bool = False) -> bool:
        """Replace the rows. Return whether there are any besides ``passed``."""
        with self._searching:
            if self._has_enough() and not passed:
                return True  # another thread has just searched
            if self.kind.rate_key:  # or new operations would get the room before the dispatcher
                rates.unthrottle([self.kind])
            # After an incomplete search, the workers that it has woken wake the next ones.
            is_news = self._last_search.is_complete
            size = self._demand.for_a_search() + len(passed)
            found = self._find_startable(size) if thorough else self._find_due(size)
            rows = [row for row in found if row["id"] not in passed]
            with self._lock:
                self._rows = deque(rows)
                self.has_news |= is_news
            return bool(rows)

    def _find_due(self, size: int) -> list[Row]:
        last = self._last_search
        if last.is_too_costly_to_repeat and last.is_complete and self._last_claimed:
            return next_up.search_behind(self.kind, self._last_claimed, size, self._cutoff)
        search = next_up.search(self.kind, size, is_deep=not last.is_complete, cutoff=self._cutoff)
        return self._note_search(search)

    def _find_startable(self, size: int) -> list[Row]:
        if not (rows := self._note_search(next_up.choose(self.kind, size, cutoff=self._cutoff))):
            self._last_search.expire()  # a limit may hide a backlog, which must start first
        return rows

    def _note_search(self, search: next_up.SearchResult) -> list[Row]:
        self._last_search = LastSearch(time.monotonic(), search.pages, search.is_complete)
        return search.rows


def _ids(rows: list[Row]) -> list[uuid.UUID]:
    return [row["id"] for row in rows]


def _have_resources(rows: list[Row]) -> bool:
    return any(row["resource"] for row in rows)
