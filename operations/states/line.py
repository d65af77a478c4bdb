"""What a worker process knows about the operations of a kind that start next.

Finding them costs more than claiming one, so a process remembers the result of a look for a moment,
and its threads share it. This reserves nothing: another worker may take any of them, and the claim
checks every condition again.

A look starts at the head of an index, which keeps the entries of past operations until a vacuum.
The more of those it passes, the longer its result is used. Meanwhile a worker without work only
looks behind the last operation that it took.
"""

import math
import threading
import time
import uuid
from collections import deque
from collections.abc import Set
from datetime import datetime
from itertools import islice
from typing import NamedTuple

from operations.database import Rider, Row
from operations.kinds import Kind
from operations.states import claims, next_up, rates
from operations.states.claimed_row import ClaimedRow
from operations.states.claims import ClaimRequest

#: Seconds for which a look is used, and so for which a new operation can be overtaken.
FRESH = 0.05
#: Seconds that it is used for each page of the index that it has read, and at most.
PER_PAGE, LONGEST = 0.002, 1.0
#: The fewest operations that a look asks for, and the most that one claim chooses from.
FEW = 8


class Early(NamedTuple):
    """A claim that is sent behind the commit of the attempt before."""

    candidates: list[Row]
    rider: Rider


class Line:
    def __init__(self, kind: Kind) -> None:
        self.kind = kind
        #: The last time at which a limit or a dependency held the kind, as wake-ups have told.
        self.held_at: datetime | None = None
        #: A look has found operations of which other workers may not know.
        self.has_news = False
        self._rows: deque[Row] = deque()
        self._lock, self._looking = threading.Lock(), threading.Lock()
        self._looked_at, self._lasts, self._is_complete = -math.inf, 0.0, False
        self._last: Row | None = None
        self._used = 0

    def peek(self, count: int) -> list[uuid.UUID]:
        with self._lock:
            return [row["id"] for row in islice(self._rows, count)]

    def add(self, row: Row) -> None:
        """Note a new operation. It is next if the last look has left nothing else."""
        with self._lock:
            # A look does not see throttled operations, which have waited for the same room.
            if self._is_complete and not self._rows and not self.kind.rate_key:
                self._rows.append(row)

    def continue_with(self, id: uuid.UUID, resource: str) -> None:
        """Note an operation whose resource has just become free for it."""
        with self._lock:
            self._rows.appendleft({"id": id, "resource": resource})

    def has_more(self) -> bool:
        """Whether an operation may be able to start."""
        return bool(self.is_fresh and self._rows) or self._look()

    def claim_early(self, request: ClaimRequest) -> Early | None:
        """Choose what to claim behind a commit. :meth:`claim` reads the result."""
        if not (rows := self._candidates()):
            return None
        return Early(rows, Rider(request.statement(_ids(rows), on_resources=_have_resources(rows))))

    def claim(self, request: ClaimRequest, early: Early | None = None) -> ClaimedRow | None:
        """Claim the next operation that can start, if there is one."""
        passed: set[uuid.UUID] = set()
        is_crowded = False
        while len(passed) < next_up.PAGE:
            rows, rider = early or (self._candidates(), None)
            early = None
            while not rows:
                if not self._look(passed, thorough=is_crowded):
                    return None
                rows = self._candidates(however_old=True)
            on_resources = _have_resources(rows)
            tried, claimed = request.first_of(_ids(rows), on_resources=on_resources, rider=rider)
            used = self._use(rows, tried, claimed)
            if claimed:
                return claimed
            if tried is None or is_crowded:
                passed.update(used)
            else:  # those behind it may have to wait too, and can be set aside together
                is_crowded, self._looked_at = True, -math.inf
        return None

    def _candidates(self, *, however_old: bool = False) -> list[Row]:
        """The operations for one claim. Report its result to :meth:`_use`."""
        with self._lock:
            rows = list(islice(self._rows, FEW)) if however_old or self.is_fresh else []
            if rows:  # so that another thread does not try the same one at the same time
                self._rows.popleft()
        return rows

    def _use(
        self, rows: list[Row], tried: uuid.UUID | None, claimed: ClaimedRow | None
    ) -> list[uuid.UUID]:
        """Forget the candidates up to the one that a claim has tried, and return their ids."""
        ids = _ids(rows)
        skipped = ids if tried is None else ids[: ids.index(tried)]
        used = ids[: len(skipped) + 1]
        with self._lock:
            self._used += len(used)
            while self._rows and self._rows[0]["id"] in used:
                self._rows.popleft()
        if claimed and "lane" in (row := rows[len(skipped)]):
            self._last, next_up.served[self.kind.name] = row, row["lane"]
        if skipped and self.kind.unique:
            claims.knock(skipped)
        return used

    @property
    def is_fresh(self) -> bool:
        return time.monotonic() < self._looked_at + min(max(FRESH, self._lasts), LONGEST)

    def _look(self, passed: Set[uuid.UUID] = frozenset(), *, thorough: bool = False) -> bool:
        """Look again. Return whether that has found anything besides ``passed``.

        :param thorough: set aside what must wait for its resource or its key
        """
        with self._looking:
            if self.is_fresh and self._rows and not passed:
                return True  # another thread has just looked
            if self.kind.rate_key:  # or new operations would get the room before the dispatcher
                rates.unthrottle([self.kind])
            size = min(FEW + self._used * 5 // 4, next_up.PAGE) + len(passed)
            is_costly = self._lasts > FRESH and self.is_fresh
            # After a look that was cut off, the workers that it has woken wake the next ones.
            was_complete = self._is_complete
            if is_costly and self._is_complete and self._last and not thorough:
                rows = next_up.look_behind(self.kind, self._last, size)
            else:
                rows, self._is_complete, pages = (
                    next_up.choose(self.kind, size)
                    if thorough
                    else next_up.look(self.kind, size, is_deep=not was_complete)
                )
                self._looked_at, self._lasts = time.monotonic(), pages * PER_PAGE
                if thorough and not rows:  # a limit may hide a backlog, which must start first
                    self._looked_at = -math.inf
            rows = [row for row in rows if row["id"] not in passed]
            with self._lock:
                self._rows, self._used = deque(rows), 0
                self.has_news |= was_complete
            return bool(rows)


def _ids(rows: list[Row]) -> list[uuid.UUID]:
    return [row["id"] for row in rows]


def _have_resources(rows: list[Row]) -> bool:
    return any(row["resource"] for row in rows)
