"""Replaying a dead operation with another payload."""

import uuid
from typing import Any

import pytest
from rest_framework.exceptions import ValidationError

from operations.calling.submission import submit
from operations.formats.choices import RunAction
from operations.models import AuditEntry, DeadLetter, IdempotencyRecord, Operation, ReplayRun
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.operators.dead_letters import payload_edit, review
from operations.operators.dead_letters.skip_reasons import CannotReplay
from operations.operators.erasure import personal_data
from tests.lab.accepting import accept, operator, owner
from tests.operations.operators.dead_letters.dead import KIND, advance, dead_letter, die, failure
from tests.operations.store.steps import claim, state_of
from tests.operations.store.strict_kind import due

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def edit(letter: DeadLetter, data: dict[str, Any]) -> None:
    """Edit and replay by a run, as operators do."""
    payload = payload_edit.edited(letter, data)
    letters = LetterFilter(id=(letter.pk,))
    run, _ = runs.start(RunAction.REPLAY, letters, operator(), "mended", payload=payload)
    advance(run, 2)


@pytest.mark.quick
def test_an_edit_keeps_the_old_payload_and_the_key(broker: object) -> None:
    """The client's request finds its operation again. The resource follows the new payload."""
    user, sent = owner(), {"label": "x" * 100, "on": "old"}
    id: uuid.UUID = submit(KIND, owner=user, key="k", data=sent).operation["id"]
    letter = die(id)
    fingerprint = IdempotencyRecord.objects.get().fingerprint
    edit(letter, {"label": "short", "on": "new"})
    operation = Operation.objects.get(pk=id)
    assert (operation.state, operation.resource) == ("pending", "new")
    assert operation.payload["label"] == "short"
    letter.refresh_from_db()
    assert letter.replaced_payload is not None
    assert letter.replaced_payload["label"] == "x" * 100
    assert IdempotencyRecord.objects.get().fingerprint == fingerprint
    again = submit(KIND, owner=user, key="k", data=sent)
    assert (again.replayed, again.operation["id"]) == (True, id)


def test_the_payloads_of_an_edit_are_personal_data() -> None:
    """The audit log has only the names of the members, and an erased person leaves none of them."""
    letter = dead_letter(label="Jane Doe")
    edit(letter, {"label": "Jane D. Doe"})
    entry = AuditEntry.objects.get(action="run.start")
    assert entry.after is not None
    assert "label" in entry.after["payload"]
    assert "Jane" not in str(entry.after)
    personal_data.erase(owner())
    letter.refresh_from_db()
    assert (letter.replaced_payload, ReplayRun.objects.get().payload) == (None, None)


@pytest.mark.quick
def test_an_edit_that_is_not_valid_is_refused() -> None:
    """By the serializer of the kind, and for members that it does not have."""
    letter = dead_letter()
    with pytest.raises(ValidationError, match="script"):
        payload_edit.edited(letter, {"script": 5})
    with pytest.raises(ValidationError, match="no such field"):
        payload_edit.edited(letter, {"lable": "x"})


def test_an_operation_with_effects_cannot_be_edited() -> None:
    """Neither when the operator begins, nor when the effect came in between."""
    id = accept("scripted.split", publish=False, on="r")
    with claim(id, "scripted.split").fenced():
        pass
    Operation.objects.filter(pk=id).update(state="pending", claimed_by="")
    letter = die(id, "scripted.split")
    with pytest.raises(CannotReplay, match="has had effects"):
        payload_edit.edited(letter, {})
    assert not review.replay(letter, by=operator(), payload={"script": ["ok"], "on": "r"})
    assert state_of(id) == "dead"


def test_an_edit_starts_what_the_operation_has_blocked(django_capture_on_commit_callbacks) -> None:
    """When it moves to another resource."""
    letter = dead_letter("scripted.strict", on="old")
    blocked = accept("scripted.strict", publish=False, on="old")
    assert due() == []
    with django_capture_on_commit_callbacks(execute=True):
        edit(letter, {"on": "new"})
    assert blocked in due()
    claim(blocked, "scripted.strict")


def test_a_payload_of_a_quarter_megabyte_is_edited() -> None:
    """As large as any message may be."""
    letter = dead_letter(extra="é" * 128 * 1024)
    edit(letter, {"extra": "é" * 127 * 1024})
    letter.refresh_from_db()
    assert letter.replaced_payload is not None
    assert len(letter.replaced_payload["extra"]) == 128 * 1024


def test_only_a_compensation_is_settled_by_hand() -> None:
    """With a reference. ``tests/purchases/test_compensation.py`` shows what it frees."""
    letter = dead_letter()
    with pytest.raises(CannotReplay, match="Only a compensation"):
        payload_edit.settled_by_hand(letter, "ticket 7")
    id = accept(f"{KIND.replace('local', 'split')}.compensate", publish=False, operation=letter.pk)
    undo = die(id, "scripted.split.compensate", failure())
    with pytest.raises(ValidationError, match="Enter a reference"):
        payload_edit.settled_by_hand(undo, " ")
    with pytest.raises(CannotReplay, match="settle it"):
        payload_edit.edited(undo, {})


def test_differences_name_each_member_that_changes() -> None:
    """Also those that only one payload has."""
    assert payload_edit.differences({"a": 1, "b": 2, "c": 3}, {"a": 1, "b": 3, "d": 4}) == [
        ("b", 2, 3),
        ("c", 3, None),
        ("d", None, 4),
    ]
