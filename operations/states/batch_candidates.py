"""The candidates of a kind that takes batches. Each is an item at which a batch may begin."""

import time
import uuid
from collections import deque
from collections.abc import Callable

from operations.database import Row
from operations.kinds import Kind
from operations.states import batches, next_up, rates
from operations.states.candidates import FEW, MANY, Candidates, Early
from operations.states.claimed_row import ClaimedRow
from operations.states.claims import ClaimRequest


class BatchCandidates(Candidates):
    """The candidates of one kind, which are found and claimed as whole batches.

    :param wake_at: asks for a wake-up that names an item, at a time of the monotonic clock
    """

    def __init__(
        self, kind: Kind, wake_at: Callable[[uuid.UUID, float], None] = lambda *_: None
    ) -> None:
        super().__init__(kind)
        self._wake_at = wake_at
        #: An item that waits, if the last search has found nothing else.
        self._only_waiting: uuid.UUID | None = None

    def has_more(self) -> bool:
        with self._searching:
            return bool(self._rows) or self._find_batches(FEW)

    def add(self, row: Row) -> None:
        """Do nothing, since only a search can tell whether a new item has filled its batch."""

    def claim_early(self, request: ClaimRequest) -> None:
        """Do nothing, since one more round trip hardly matters for a whole batch."""

    def claim(self, request: ClaimRequest, early: Early | None = None) -> ClaimedRow | None:  # noqa: ARG002
        """Claim the next batch that can start, if there is one."""
        with (
            self._searching
        ):  # or threads would take each other's items, and leave two half batches
            if self._last_search.is_too_costly_to_repeat and (
                claimed := self._claim_known(request)
            ):
                return claimed
            # The second search reaches past locked items, and follows a tie with another worker.
            for size in (FEW, MANY):
                if not self._find_batches(size) or self._is_held(request):
                    break
                if claimed := self._claim_known(request):
                    return claimed
        return None

    def _is_held(self, request: ClaimRequest) -> bool:
        return request.limited and bool(rates.held([self.kind]))

    def _find_batches(self, size: int) -> bool:
        if self._only_waiting and self._last_search.is_too_costly_to_repeat:
            # Or thousands of waiting items would be counted again for each new one.
            self._wake_at(self._only_waiting, self._last_search.fresh_until)
            return False
        search, next_item, next_in = batches.ready(self.kind, size)
        self._only_waiting = None if search.rows else next_item
        if next_item:
            self._wake_at(next_item, time.monotonic() + next_in)
        self._rows = deque(self._note_search(search))
        return bool(search.rows)

    def _claim_known(self, request: ClaimRequest) -> ClaimedRow | None:
        rows, self._rows = self._rows.copy(), deque()
        while rows:
            first = rows.popleft()
            if claimed := batches.claim(request, self.kind, first["id"]):
                next_up.served[self.kind.name] = first["tenant"]
                taken = {item.id for item in claimed.items}
                rows = deque(row for row in rows if row["id"] not in taken)
                if claimed.others:  # more may follow, after the other tenants
                    rows.append({**first, "id": claimed.others[-1].id})
                self._rows = rows
                return claimed
            if rows and self._is_held(request):  # the claim of each other tenant would fail too
                break
            free = batches.free([row["id"] for row in rows])
            rows = deque(row for row in rows if row["id"] in free)
        return None
