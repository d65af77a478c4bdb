"""A bulk action counts each call by what has happened, and its trial notices refusals."""

import json
import re
from datetime import timedelta
from uuid import uuid4

import pytest
from django.db.models.functions import Now

from operations.formats.choices import RunAction
from operations.models import DeadLetter, Operation, ReplayRun
from operations.operators.bulk_actions import runs, unfinished_runs
from operations.operators.bulk_actions.run_results import not_succeeded
from operations.operators.bulk_actions.runs import Pace
from operations.store.ending import settlement
from operations.store.ending.ending_types import Dead, Done, Refusal
from tests.lab.accepting import accept, operator, owner
from tests.lab.commands import command
from tests.operations.operators.dead_letters.dead import (
    KIND,
    advance,
    dead_letter,
    failure,
    many_dead_letters,
)
from tests.operations.operators.dead_letters.pages import LETTERS, RUNS, read
from tests.operations.operators.dead_letters.runs import start
from tests.operations.store.steps import RETENTION, claim

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]
DONE, DECLINED, RETRIED = Done(None), Refusal("declined", "No."), Refusal("retried", "Later.")


def replay(count, **options):
    many_dead_letters(count, owner())
    return advance(start(**options), 2)


def end(*endings):
    calls = Operation.objects.filter(state="pending").order_by("seq")
    for call, ending in zip(list(calls), endings, strict=False):
        settlement.settle(claim(call.pk, call.kind).row, ending, retention=RETENTION)


def test_refused_and_postponed_calls_have_not_succeeded(admin):
    run = replay(6)
    end(DONE, DECLINED, DECLINED, RETRIED)
    later = Now() + timedelta(hours=1)
    last = Operation.objects.filter(pk=Operation.objects.latest("seq").pk)
    last.update(asleep=True, not_before=later, due_at=later)
    advance(run)
    expected = {"in_progress": 1, "succeeded": 1, "refused": 2, "postponed": 2, "failed": 0}
    (shown,) = json.loads(command("sekali", "bulk-actions", "show", run.pk, "--json"))
    assert (expected | {"total": 6}).items() <= shown.items()
    assert expected.items() <= unfinished_runs.count_letters().items()
    page = read(admin, f"{RUNS}{run.pk}/change/")
    for text in "Succeeded</dt><dd>1", "Refused</dt><dd>2", "Postponed</dt><dd>2":
        assert text in page


@pytest.mark.parametrize(("ending", "is_green"), [(DONE, True), (DECLINED, False)])
def test_an_ended_bulk_action_is_green_only_without_refusals(admin, ending, is_green):
    run = replay(2)
    end(DONE, ending)
    assert advance(run).state == "done"
    for page in RUNS, f"{RUNS}{run.pk}/change/":
        assert ("state-done" in read(admin, page)) is is_green


@pytest.mark.parametrize(
    ("endings", "state"),
    [
        ((DECLINED, DECLINED), "paused"),
        ((DECLINED,), "running"),  # the trial has not ended
        ((DECLINED, DONE), "running"),
        ((RETRIED, RETRIED), "running"),
    ],
)
def test_a_trial_stops_with_refusals_and_no_success(endings, state):
    run = replay(5, pace=Pace(canary=2, rate=1_000))
    end(*endings)
    assert advance(run).state == state


def test_a_resumed_replay_makes_a_new_trial():
    run = replay(5, pace=Pace(canary=2, rate=1_000))
    end(DECLINED, DECLINED)
    assert advance(run).pause_reason == "2 of 2 calls were refused, and none has succeeded."
    runs.resume(run.pk, operator())
    assert (advance(run, 2).state, run.in_progress, run.waiting) == ("running", 2, 1)


def test_refusals_are_grouped_by_their_code(admin):
    run = replay(4, pace=Pace(canary=3, rate=1_000))
    end(Refusal("gone", "Ann has left."), Refusal("gone", "Bob has left."), DECLINED)
    assert advance(run).state == "paused"
    _, bob, declined, _ = DeadLetter.objects.order_by("operation__seq")
    assert [(each.number, each.why, each.example) for each in not_succeeded(run)] == [
        (2, "gone: Bob has left.", bob.pk),
        (1, "declined: No.", declined.pk),
    ]
    assert "gone: Bob has left." in read(admin, f"{RUNS}{run.pk}/change/")
    shown = command("sekali", "bulk-actions", "show", run.pk)
    assert f"2 refused, e.g. {bob.pk}: gone: Bob has left." in shown


@pytest.mark.usefixtures("broker")
def test_a_call_that_runs_again_and_is_refused_names_its_code():
    accept(publish=False)
    end(DECLINED)
    command("sekali", "calls", "bulk-run-again", KIND, "--reason=r")
    run = advance(ReplayRun.objects.latest("pk"), 2)
    end(Refusal("gone", "Ann has left."))
    (result,) = not_succeeded(advance(run))
    assert result.why == "It was refused with gone: Ann has left."
    assert result.example == str(Operation.objects.latest("seq").pk)


def test_a_refusal_whose_call_is_pruned_is_still_counted():
    run = replay(1)
    end(DECLINED)
    advance(run).items.update(operation=uuid4())
    assert [(each.number, each.why) for each in not_succeeded(run)] == [(1, "It was refused.")]


@pytest.mark.parametrize(
    ("code", "for_operator", "for_viewer"),
    [
        ("gone", "gone: [hidden] of Quarrington", "gone: [hidden]"),
        ("Not in Quarrington", "Not in Quarrington: [hidden] of Quarrington", ">[hidden]<"),
    ],
)
def test_a_refusal_hides_what_the_calls_page_hides(admin, staff, code, for_operator, for_viewer):
    letter = dead_letter("scripted.personal", label="Lovelace")
    run = advance(start(), 2)
    end(Refusal(code, "Lovelace of Quarrington"))
    advance(run)
    viewer = staff("view_replayrun", "view_deadletter")
    for page in f"{RUNS}{run.pk}/change/", f"{LETTERS}{letter.pk}/change/":
        assert for_operator in read(admin, page)
        shown = read(viewer, page)
        assert (for_viewer in shown, "Quarrington" in shown) == (True, False)


def test_a_letter_says_that_its_replay_was_refused(admin):
    replay(3)
    end(DECLINED, RETRIED, DONE)
    letters = DeadLetter.objects.order_by("operation__seq")
    pages = [read(admin, f"{LETTERS}{each.pk}/change/") for each in letters]
    assert ["The replayed call was refused" in page for page in pages] == [True, False, False]


def test_the_list_and_the_command_name_an_outcome_as_its_page_does(admin):
    replayed = replay(3)
    end(DONE, Dead(failure()), DECLINED)
    advance(replayed)
    discarded = advance(start(action=RunAction.DISCARD), 3)
    results = re.findall('"field-results">(.*?)<', read(admin, RUNS))
    assert results == ["1 discarded", "1 succeeded, 1 dead again, 1 refused"]
    assert "Discarded</dt><dd>1" in read(admin, f"{RUNS}{discarded.pk}/change/")
    assert " 1 discarded, " in command("sekali", "bulk-actions", "show", discarded.pk)
