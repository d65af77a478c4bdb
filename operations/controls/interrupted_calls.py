"""Labels calls that are done although one of their attempts never finished.

Such a label, like "after a lost attempt", is called a *mark*. Every list of calls for staff shows
marks, because the attempt after an unfinished one may have repeated or missed work.
"""

from collections.abc import Iterable
from typing import Protocol
from uuid import UUID

from operations.choices import Outcome, State
from operations.models import Attempt

#: The words that follow "done" in a list, by the outcome of the unfinished attempt.
MARKS: dict[str, str] = {
    Outcome.LOST: "after a lost attempt",
    Outcome.REVOKED: "after an interrupted attempt",
}


class _Call(Protocol):
    @property
    def id(self) -> UUID: ...

    @property
    def state(self) -> str: ...


def marks_of(calls: Iterable[_Call]) -> dict[UUID, str]:
    """Return the marks of these calls by id. A lost attempt wins over an interrupted one."""
    ids = [call.id for call in calls if call.state == State.DONE]
    unfinished = Attempt.objects.filter(operation__in=ids, outcome__in=MARKS).order_by("-outcome")
    return {id: MARKS[outcome] for id, outcome in unfinished.values_list("operation", "outcome")}


def as_field(marks: dict[UUID, str], id: UUID) -> dict[str, str]:
    """Return ``{"mark": ...}`` for a report about the call, or ``{}`` if it has no mark.

    The mark is a separate field, because programs rely on the values of ``state``.
    """
    return {"mark": marks[id]} if id in marks else {}
