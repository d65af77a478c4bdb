"""Lets operators see and edit the arguments that a replay would use."""

from operations.formats.choices import LetterState
from operations.models import DeadLetter
from operations.store.ended.last_arguments import payload_for_replay


def load(letter: DeadLetter) -> DeadLetter:
    """Give an open dead letter and its call the payloads that a replay would store.

    This changes only the objects, and not their rows.
    """
    call = letter.operation if letter.state == LetterState.OPEN else None
    if call and (payload := payload_for_replay(call.pk, call.kind, call.payload)):
        letter.replaced_payload, call.payload = call.payload, payload
    return letter
