"""Tells operators why the error of a task that is safe to repeat has got no retry."""

from operations.formats.choices import Outcome
from operations.formats.stored_notes import AttemptNote
from operations.models import Attempt, DeadLetter


def why_no_retry(letter: DeadLetter) -> str:
    """Return the sentence that the dead letter's last attempt has left, or an empty string."""
    # One statement has written both rows, so their times are equal.
    attempts = Attempt.objects.filter(
        operation=letter.operation_id, outcome=Outcome.DEAD, finished_at=letter.created_at
    )
    return AttemptNote.of(attempts.values_list("details", flat=True).first()).why_no_retry
