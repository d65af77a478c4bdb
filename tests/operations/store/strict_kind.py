"""Steps with a kind whose operations a dead one blocks (``on_dead="block"``)."""

import uuid

from operations.definitions import registry
from operations.models import DeadLetter
from operations.operators.dead_letters import review
from operations.store.claiming import claims
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.ending import settlement
from operations.store.ending.ending_types import Dead
from operations.store.waiting import outbox
from operations.store.waiting.messages import Envelope
from tests.lab.accepting import accept, operator
from tests.operations.store.steps import FAILURE, RETENTION

KIND = "scripted.strict"
SPLIT = "scripted.strict-split"


def claim(id: uuid.UUID, kind: str = KIND) -> ClaimedRow | None:
    claimed_by = f"n/1.1#{uuid.uuid4()}"
    return claims.claim(id, kind, claimed_by=claimed_by, fifo=registry.get(kind).fifo)


def accept_one(kind: str = KIND, on: str = "r") -> uuid.UUID:
    return accept(kind, publish=False, on=on)


def kill(id: uuid.UUID, kind: str = KIND) -> list[Envelope]:
    """Make it dead; return the messages of what that woke."""
    row = claim(id, kind)
    assert row is not None
    return settlement.settle(row, Dead(FAILURE), retention=RETENTION)


def letter_of(id: uuid.UUID) -> DeadLetter:
    return DeadLetter.objects.get(operation=id)


def discard(id: uuid.UUID) -> str | None:
    return review.discard(letter_of(id), by=operator(), reason="no")


def due(*kinds: str) -> list[uuid.UUID]:
    kinds = kinds or tuple(kind.name for kind in registry.kinds())
    return [envelope.id for envelope in outbox.enqueue_due(kinds, 100)]
