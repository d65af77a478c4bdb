"""Labels calls that are done although one of their attempts never finished, or lost a lease.

Such a label, like "after a lost attempt", is called a *mark*. Every list of calls for staff shows
marks, because the attempt after an unfinished one may have repeated or missed work.
"""

from collections.abc import Iterable
from typing import Protocol
from uuid import UUID

from django.db.models import OuterRef, Q, Subquery

from locks.leases.errors import LeaseLost
from operations.formats.choices import LOST_LEASE_KEY, Outcome, State
from operations.models import Attempt

#: The words that follow "done" in a list, by the outcome of the unfinished attempt.
MARKS: dict[str, str] = {
    Outcome.LOST: "after a lost attempt",
    Outcome.REVOKED: "after an interrupted attempt",
}
#: The mark of a call that ran again after ``LeaseLost``, so its function may have finished twice.
LOST_LEASE = "on a repeat after a lost lease"
#: The mark of a call whose lease vanished from the store, so another holder may have come and gone.
DESPITE_LOST_LEASE = "despite a lost lease"
SURVIVED_LOST_LEASE = Q(outcome=Outcome.DONE, details__has_key=LOST_LEASE_KEY)
MARKED_STATES = (State.DONE, State.FAILED, State.DEAD)


class _Call(Protocol):
    @property
    def id(self) -> UUID: ...

    @property
    def state(self) -> str: ...


def repeated_after_lost_lease() -> Q:
    """Select the attempts that raised ``LeaseLost``, and that another attempt has followed."""
    # Not EXISTS, for which PostgreSQL may hash the whole table.
    last = Attempt.objects.filter(operation=OuterRef("operation")).order_by("-epoch")[:1]
    return Q(error_type=LeaseLost.__name__, epoch__lt=Subquery(last.values("epoch")))


def marks_of(calls: Iterable[_Call]) -> dict[UUID, str]:
    """Return the marks of these calls by id. A lost attempt wins over any other."""
    states = {call.id: call.state for call in calls if call.state in MARKED_STATES}
    is_notable = Q(outcome__in=MARKS) | repeated_after_lost_lease() | SURVIVED_LOST_LEASE
    found = Attempt.objects.filter(is_notable, operation__in=list(states))
    marks: dict[UUID, str] = {}
    for id, outcome in found.order_by("-outcome").values_list("operation", "outcome"):
        if outcome not in MARKS:
            marks.setdefault(id, DESPITE_LOST_LEASE if outcome == Outcome.DONE else LOST_LEASE)
        elif states[id] == State.DONE:
            marks[id] = MARKS[outcome]
    return marks


def as_field(marks: dict[UUID, str], id: UUID) -> dict[str, str]:
    """Return ``{"mark": ...}`` for a report about the call, or ``{}`` if it has no mark.

    The mark is a separate field, because programs rely on the values of ``state``.
    """
    return {"mark": marks[id]} if id in marks else {}
