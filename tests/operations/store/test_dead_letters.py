"""Replaying and discarding a dead operation."""

import uuid

import pytest

from operations.models import DeadLetter, Operation
from operations.store.ended import dead_letters
from operations.store.ending import settlement
from operations.store.ending.ending_types import Dead
from tests.lab.accepting import accept, owner
from tests.operations.store.steps import FAILURE, RETENTION, claim, state_of

pytestmark = pytest.mark.usefixtures("database")


@pytest.mark.req("C4")
def test_replay_gives_a_dead_operation_all_its_attempts_again() -> None:
    """Once, while its letter is open."""
    id = accept(publish=False)
    held = claim(id)
    settlement.settle(held.row, Dead(FAILURE), retention=RETENTION)
    letter = DeadLetter.objects.get()
    by = owner("operator")
    assert dead_letters.replay(letter.pk, by=by, reason="mended")
    assert not dead_letters.replay(letter.pk, by=by)
    row = Operation.objects.get(pk=id)
    assert (row.state, row.attempts, row.bugs, row.error) == ("pending", 0, 0, None)
    letter.refresh_from_db()
    assert (letter.state, letter.decided_by_id, letter.reason) == ("replayed", by, "mended")


def _dead(kind: str, *, effects: bool) -> tuple[uuid.UUID, DeadLetter]:
    id = accept(kind, publish=False, on="r")
    held = claim(id, kind)
    if effects:
        with held.fenced():
            pass
    settlement.settle(held.row, Dead(FAILURE), retention=RETENTION)
    return id, DeadLetter.objects.get(operation=id)


def test_discard_without_effects_cancels_at_once() -> None:
    id, letter = _dead("scripted.split", effects=False)
    answer = dead_letters.discard(
        letter.pk,
        compensation="scripted.split.compensate",
        compensation_id=uuid.uuid4(),
        retention=RETENTION,
        by=owner("operator"),
        reason="not wanted",
    )
    assert (answer, state_of(id)) == ("discarded", "cancelled")


def test_discard_with_effects_compensates_first() -> None:
    """Meanwhile it cannot be replayed."""
    id, letter = _dead("scripted.split", effects=True)
    compensation = uuid.uuid4()
    by = owner("operator")
    answer = dead_letters.discard(
        letter.pk,
        compensation="scripted.split.compensate",
        compensation_id=compensation,
        retention=RETENTION,
        by=by,
        reason="undo it",
    )
    assert (answer, state_of(id)) == ("discarding", "dead")
    assert not dead_letters.replay(letter.pk, by=by)
    undo = Operation.objects.get(pk=compensation)
    assert (undo.resource, undo.owner_id, undo.payload) == ("r", None, {"operation": str(id)})
    held = claim(compensation, "scripted.split.compensate")
    with held.fenced():
        held.finish()
    letter.refresh_from_db()
    assert (state_of(id), letter.state, state_of(compensation)) == (
        "cancelled",
        "discarded",
        "done",
    )
