"""Finds the dead letters whose task had retried with other arguments.

A replay starts with a call's first arguments. A task that keeps its progress in them, such as the
id of a charge, then does that work again.
"""

from collections.abc import Iterator

from django.db.models import OuterRef, QuerySet, Subquery

from operations.choices import LetterState, Outcome
from operations.models import Attempt, DeadLetter
from sekali.stored_call import StoredCall
from sekali.stored_notes import KEY, AttemptNote

#: The most dead letters whose arguments are compared. There is a limit because only Python, and not
#: SQL, can decode the arguments that are stored for a retry.
COMPARED = 1_000


def letters_among(letters: QuerySet[DeadLetter]) -> Iterator[int]:
    """Yield the ids of the open dead letters whose last retry may have had other arguments."""
    retries = Attempt.objects.filter(
        operation=OuterRef("operation"), outcome=Outcome.RETRY, details__has_key=KEY
    )
    last = Subquery(retries.order_by("-epoch").values("details")[:1])
    retried = letters.annotate(retry=last).filter(state=LetterState.OPEN, retry__isnull=False)
    rows = retried.order_by("pk").values_list("pk", "operation__payload", "retry")
    for pk, payload, details in rows[:COMPARED]:
        first, retry = StoredCall(payload), StoredCall(AttemptNote.of(details).next or payload)
        if first.is_opaque or (first.args, first.kwargs) != (retry.args, retry.kwargs):
            yield pk
