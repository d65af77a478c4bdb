"""Undoing a bulk cancel doesn't wait for calls that their start time or a rate holds back."""

from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations import operation, states, testing
from operations.models import KindControl, Operation, ReplayRun
from operations.states import outbox
from operations.states.ending_types import Done
from tests.operations.celery_tasks.test_bulk_actions import FAST, command, export, ran, task
from tests.operations.celery_tasks.test_decisions import ADMIN, cancel_all
from tests.operations.dead_letters.dead import advance
from tests.operations.dead_letters.pages import read
from tests.operations.states.steps import RETENTION
from tests.operations.states.strict_kind import claim

__all__ = ["export", "ran", "task"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]
KEYED = {"rate": "1/h", "rate_key": "{account}"}
WAITS = {
    "start time": {},
    "debounce": {"unique": "{number}", "debounce": 90},
    "rate": {"rate": "1/h"},
    "operator's rate": {},
    "rate_key": KEYED,
    "rate_key in order": KEYED | {"resource": "account:{account}", "order": "fifo"},
}


def run_again(*selection):
    command("run-again", *selection, *FAST)
    return ReplayRun.objects.latest("pk")


def counts(run):
    return run.waiting, run.in_progress, run.succeeded


@pytest.mark.parametrize("is_undo", [True, False], ids=["undo", "by filter"])
@pytest.mark.parametrize("is_task", [True, False], ids=["task", "operation"])
@pytest.mark.parametrize("wait", WAITS)
def test_only_an_undo_goes_past_calls_that_must_wait(task, wait, is_task, is_undo):
    def declare(name, options, delay=None):
        def handler(account: int, number: int) -> None: ...

        if is_task:
            declared = task(name, options)(handler)
            return lambda *args: declared.apply_async(args, countdown=delay)
        declared = operation(f"depot.{name}", **options)(handler)
        return (declared.using(run_after=timedelta(seconds=delay)) if delay else declared).enqueue

    held = declare("held", WAITS[wait], 300 if wait == "start time" else None)
    for number in range(12 + ("rate" in wait)):
        held(1, number)
    first = Operation.objects.earliest("seq")
    if wait == "operator's rate":
        KindControl.objects.update_or_create(kind=first.kind, defaults={"rate": 0.001})
    if "rate" in wait:
        states.settle(claim(first.pk, first.kind), Done(None), retention=RETENTION)
    (held if "rate_key" in wait else declare("free", {}))(2, 0)
    which = [] if is_task else ["--operations"]
    cancel = cancel_all(*which)

    run = run_again(f"--cancelled-by={cancel}") if is_undo else run_again("*", *which)
    for _ in range(5):
        advance(run)
        outbox.enqueue_due([first.kind], 100)
    assert counts(run) == ((0, 1, 12) if is_undo else (3, 10, 0))
    report = command("show", run.pk, name="replay_runs")
    assert ("counted as succeeded: 12. Those calls had not started" in report) == is_undo


def test_the_trial_batch_of_an_undo_consists_of_calls_that_run(task, admin_client):
    @task("broken")
    def broken():
        raise ValueError

    for countdown in [300] * 12 + [None] * 12:
        broken.apply_async(countdown=countdown)
    run = advance(run_again(f"--cancelled-by={cancel_all()}"), 5)
    assert counts(run) == (2, 10, 12)
    page = read(admin_client, f"{ADMIN}/replayrun/{run.pk}/change/")
    assert "counts as succeeded, although it has not run" in page
    testing.drain()
    assert advance(run).pause_reason == "10 of 10 have failed when they ran again."
    assert "counted as succeeded: 12." in command("show", run.pk, name="replay_runs")


def test_an_undo_waits_for_a_retry(export):
    export.delay(1)
    run = advance(run_again(f"--cancelled-by={cancel_all()}"))
    Operation.objects.filter(state="pending").update(epoch=1, not_before=Now() + timedelta(0, 90))
    assert counts(advance(run)) == (0, 1, 0)


def test_scheduled_calls_do_not_inflate_the_time_left(export, admin_client):
    export.delay(1)
    run = advance(run_again(f"--cancelled-by={cancel_all()}"))
    for scheduled in (0, 500):
        ReplayRun.objects.update(succeeded=scheduled + 1, succeeded_before=scheduled)
        page = read(admin_client, f"{ADMIN}/replayrun/{run.pk}/change/")
        assert (", about " in page) == (not scheduled)


def test_an_undo_runs_an_expired_call_and_its_preview_says_so(export, ran, admin_client):
    export.apply_async([1], expires=300)
    cancel = cancel_all()
    Operation.objects.update(expires_at=Now() - timedelta(seconds=1))
    page = read(admin_client, f"{ADMIN}/operation/bulk/?action=run_again&cancelled_by={cancel}")
    assert "even if its <code>expires</code> has passed" in page
    advance(run_again(f"--cancelled-by={cancel}"))
    testing.drain()
    assert ran == [1]
