"""The marks of calls that are done, although one of their attempts never finished.

After such an attempt, the next one may have repeated or missed work. So whatever lists a call for
staff shows its mark.
"""

from collections.abc import Iterable
from typing import Protocol
from uuid import UUID

from operations.choices import Outcome, State
from operations.models import Attempt

#: By the outcome of the unfinished attempt, the words that follow "done".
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
    """The mark of each call that has one, by its id. A loss is named before an interruption."""
    ids = [call.id for call in calls if call.state == State.DONE]
    unfinished = Attempt.objects.filter(operation__in=ids, outcome__in=MARKS).order_by("-outcome")
    return {id: MARKS[outcome] for id, outcome in unfinished.values_list("operation", "outcome")}


def as_field(marks: dict[UUID, str], id: UUID) -> dict[str, str]:
    """What a report adds to the fields of this call. Programs read its ``state``, so that stays."""
    return {"mark": marks[id]} if id in marks else {}
