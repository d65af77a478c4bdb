"""A replay or discard that waits must be withdrawn before another decision."""

import pytest

from operations.formats.choices import RunAction
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.operators.bulk_actions.run_preview import preview
from operations.store.controls import kind_controls
from tests.lab.accepting import operator
from tests.operations.operators.dead_letters.dead import KIND, advance, dead_letter
from tests.operations.operators.dead_letters.pages import LETTERS, read
from tests.operations.operators.dead_letters.runs import notes, start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def pause():
    kind_controls.change(KIND, operator(), "a test", paused=True)


@pytest.mark.parametrize("steps", [0, 2], ids=["not collected", "collected"])
@pytest.mark.parametrize("is_single", [True, False])
def test_a_waiting_replay_excludes_an_edit_and_a_discard(admin, is_single, steps):
    one = LetterFilter(id=(dead_letter().pk,))
    pause()
    first = advance(start(one if is_single else None), steps)
    for page in "change", "edit":
        text = read(admin, f"{LETTERS}{one.id[0]}/{page}/")
        assert ("withdraw that replay" in text, "Discard&hellip;" in text) == (True, False)
    for action, options in (RunAction.DISCARD, {}), (RunAction.REPLAY, {"payload": {"label": "x"}}):
        with pytest.raises(ValueError, match="Withdraw that first"):
            start(one, action, **options)
    assert start(one if is_single else None) == first
    runs.cancel(first.pk, operator())
    assert "Discard&hellip;" in read(admin, f"{LETTERS}{one.id[0]}/change/")
    assert advance(start(one, RunAction.DISCARD), 3).succeeded == 1


def test_a_later_bulk_action_leaves_such_a_dead_letter_alone():
    held, other = dead_letter(), dead_letter()
    first = runs.pause(start(LetterFilter(id=(held.pk,))).pk, operator())
    why = f"An earlier replay (number {first.pk}) is waiting. Withdraw that first."
    assert preview(RunAction.DISCARD, LetterFilter()).skipped == {why: 1}
    assert notes(advance(start(action=RunAction.DISCARD), 3)) == [why]
    held.refresh_from_db(), other.refresh_from_db()
    assert (held.state, other.state) == ("open", "discarded")


def test_an_earlier_replay_that_takes_more_dead_letters_yields_to_a_single_decision():
    dead_letter()
    bulk, newer = start(), dead_letter()
    runs.pause(start(LetterFilter(id=(newer.pk,)), RunAction.DISCARD).pk, operator())
    assert start() == bulk
    assert (advance(bulk, 3).in_progress, bulk.skipped) == (1, 1)
