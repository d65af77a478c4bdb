"""A bulk action counts each call by what has happened, and its trial notices refusals."""

import json
from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations.models import Operation
from operations.operators.bulk_actions import runs, unfinished_runs
from operations.operators.bulk_actions.runs import Pace
from operations.store.ending import settlement
from operations.store.ending.ending_types import Done, Refusal
from tests.lab.accepting import operator, owner
from tests.lab.commands import command
from tests.operations.operators.dead_letters.dead import KIND, advance, many_dead_letters
from tests.operations.operators.dead_letters.pages import RUNS, read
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
        settlement.settle(claim(call.pk, KIND).row, ending, retention=RETENTION)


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
