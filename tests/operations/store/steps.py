"""Steps that the tests of the statements share."""

import threading
import uuid
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from django.db import connection

from operations.definitions import registry
from operations.engine.store.candidates import Candidates
from operations.formats.choices import Category
from operations.models import Operation
from operations.running.attempts.claim import Claim
from operations.store.claiming import claims
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.claiming.claims import ClaimRequest
from operations.store.ending.ending_types import Failure

FAILURE = Failure(Category.BUG, "RuntimeError", "boom", signature="0" * 64)
RETENTION = timedelta(hours=1)


def claim(id: uuid.UUID, kind: str = "scripted.local", by: str = "node/1.1#a") -> Claim:
    row = claims.claim(id, kind, claimed_by=by, fifo=registry.get(kind).fifo)
    assert row is not None
    return Claim(row, registry.get(kind))


def pull(kind: str = "scripted.local", line: Candidates | None = None) -> ClaimedRow | None:
    """Claim the next operation as a worker does; without a line, as one that has just started."""
    known = registry.get(kind)
    return (line or Candidates(known)).claim(
        ClaimRequest(kind, f"n/1.1#{uuid.uuid4()}", known.fifo)
    )


def expire(id: uuid.UUID) -> None:
    """Make the claim expire, as after its whole TTL without a heartbeat."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE operations_operation SET due_at = statement_timestamp() WHERE id = %s", [id]
        )


def state_of(id: uuid.UUID) -> str:
    return Operation.objects.values_list("state", flat=True).get(pk=id)


def in_thread(work: Callable[[], Any]) -> tuple[threading.Thread, list[Any]]:
    """Run on its own connection; the list receives the answer or the exception."""
    answers: list[Any] = []

    def run() -> None:
        try:
            answers.append(work())
        except Exception as error:  # noqa: BLE001  (handed to the test)
            answers.append(error)
        finally:
            connection.close()

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread, answers
