"""The statements of the main process. Its event loop also enforces time limits and answers pings.

So the loop waits only briefly for the database. What must be stored all the same is *owed*: a
thread keeps trying it, and the claims in question are renewed meanwhile.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from operations.attempts.release import complete_rescue, publish_woken
from operations.celery.calls.publishing import Ticket
from operations.celery.tasks.own_connection import Loan, briefly
from operations.database import deadline, fetch_all, is_outage
from operations.observability import logs
from operations.states import rescue

log = logs.get_logger(__name__)
T = TypeVar("T")
U = TypeVar("U")

#: How many unclaimed calls one statement gives back.
BATCH = 1000

#: It returns the claims that were made, although their child has not heard so.
_GIVE_BACK = """
WITH unsent AS (
    UPDATE operations_operation SET sent_at = NULL, unclaimed = NULL, due_at = statement_timestamp()
    WHERE id = ANY(ARRAY(
        SELECT id FROM unnest(%(ids)s::uuid[], %(epochs)s::bigint[]) AS taken (id, epoch)
        JOIN operations_operation AS o USING (id)
        WHERE (state = 'pending' AND sent_at IS NOT NULL
            AND COALESCE(o.epoch, 0) = taken.epoch) IS TRUE
        FOR NO KEY UPDATE OF o SKIP LOCKED
    ))
)
SELECT claimed_by FROM operations_operation
WHERE id = ANY(%(ids)s::uuid[]) AND (claimed_by = ANY(%(holders)s::text[])) IS TRUE
"""


class Debt(NamedTuple):
    task: str
    ticket: Ticket
    store: Callable[[], object]


#: How tasks have ended. If one of these were lost, its task would run again.
owed: deque[Debt] = deque()
#: Calls whose message was taken while they could not be claimed.
unclaimed: deque[Ticket] = deque()


def if_possible(task: str, statements: Callable[[], T], otherwise: U) -> T | U:
    """Return what the statements return. Their error must not end the worker."""
    try:
        with Loan(), briefly():
            return statements()
    except Exception as error:  # noqa: BLE001
        log.warning("database_unavailable", extra={"task": task, "reason": str(error)})
        return otherwise


def now_or_later(task: str, ticket: Ticket, store: Callable[[], T]) -> T | None:
    """Return None if it is left for later. ``store`` must be safe to repeat."""
    if any(debt.ticket == ticket for debt in owed.copy()):
        return None  # the first ending counts: a terminated child is then also reported as lost
    result = if_possible(task, store, otherwise=Debt(task, ticket, store))
    if isinstance(result, Debt):
        owed.append(result)
        return None
    return result


def catch_up() -> None:
    """Store what is owed, until the database fails. Only one thread may call this."""
    while owed:
        debt = owed[0]
        try:
            with deadline.within(deadline.USUAL):
                debt.store()
        except Exception as error:
            if is_outage(error):
                owed.rotate(-1)  # its row alone may be locked
                raise
            report_lost(debt, str(error), exc_info=True)
        owed.popleft()


def report_lost(debt: Debt, reason: str, *, exc_info: bool = False) -> None:
    about = {"task": debt.task, "operation_id": str(debt.ticket.id), "reason": reason}
    log.error("ending_not_stored", extra=about, exc_info=exc_info)


def give_back_unclaimed() -> None:
    """Have them sent again. Only one thread may call this."""
    while tickets := [unclaimed[place] for place in range(min(BATCH, len(unclaimed)))]:
        _give_back(tickets)
        for _ in tickets:
            unclaimed.popleft()


def _give_back(tickets: list[Ticket]) -> None:
    columns = {
        "ids": [ticket.id for ticket in tickets],
        "epochs": [ticket.epoch for ticket in tickets],
        "holders": [ticket.claimed_by for ticket in tickets],
    }
    for row in fetch_all(_GIVE_BACK, columns):
        complete_rescue(*rescue.return_claims_of(row["claimed_by"]), publish_woken)
