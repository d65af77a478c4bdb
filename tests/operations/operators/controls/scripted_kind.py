"""The kind whose controls these tests change, and its operations."""

import uuid

from operations.models import Operation
from operations.store.claiming import claims
from operations.store.controls import kind_controls
from operations.store.controls.audit import Author
from tests.lab.accepting import accept

KIND = "scripted.local"
TESTER = Author("tester")


def change(**values: object) -> None:
    """Change the control of the kind."""
    kind_controls.change(KIND, TESTER, "a test", **values)


def pending(publish: bool = True) -> uuid.UUID:
    """Accept an operation."""
    return accept(KIND, publish=publish, label="x")


def claimed(id: uuid.UUID) -> bool:
    """Try to claim an operation."""
    made = claims.claim(id, KIND, claimed_by=f"n/1.1#{uuid.uuid4()}", fifo=False)
    return made is not None


def sent(id: uuid.UUID) -> bool:
    """Whether the operation is marked as sent."""
    return Operation.objects.get(pk=id).sent_at is not None
