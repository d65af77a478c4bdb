"""Processes of two releases read each other's notes during a deploy."""

import json

from operations.formats.stored_notes import AttemptNote, ReportedState


def test_a_note_is_stored_with_the_keys_that_release_0_10_reads():
    details = {}
    AttemptNote("IGNORED", children=["a"], shows_result=True).store_in(details)
    stored = {"state": "IGNORED", "next": None, "children": ["a"], "shows_result": True}
    assert json.loads(details["celery"]) == stored


def test_members_of_a_later_release_are_ignored():
    text = json.dumps({"state": "RETRY", "next": {"args": [1]}, "later": 1})
    assert AttemptNote.of({"celery": text}) == AttemptNote("RETRY", {"args": [1]})
    assert ReportedState.of({"celery": text}) == ReportedState(state="RETRY")


def test_a_row_without_a_note_has_an_empty_one():
    assert AttemptNote.of(None) == AttemptNote.of({"calls": []}) == AttemptNote()
    assert ReportedState.of(None) == ReportedState.of({"done": 1}) == ReportedState()
