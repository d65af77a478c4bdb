"""Undoing a bulk cancel doesn't wait for calls that their start time or a rate holds back."""

from datetime import timedelta
from io import StringIO
from types import SimpleNamespace

import pytest
from django.core.management import call_command
from django.db import transaction
from django.db.models.functions import Now

from operations import current_claim, operation, testing
from operations.models import KindControl, Operation, ReplayRun
from operations.operators.bulk_actions.interventions import NotPossible
from operations.operators.bulk_actions.run_again import predecessor, run_all_again
from operations.store.accepting import unique_values
from operations.store.ending import settlement
from operations.store.ending.ending_types import Done
from operations.store.waiting import outbox
from tests.lab.accepting import operator
from tests.lab.durable.bulk_runs import (
    FAST,
    cancel_all,
    command,
    export,
    finish,
    ran,
    task,
)
from tests.operations.admin.call_pages import ADMIN
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.dead_letters.pages import read
from tests.operations.running.attempts.running import elsewhere
from tests.operations.store.steps import RETENTION
from tests.operations.store.strict_kind import claim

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
    command("calls", "bulk-run-again", *selection, *FAST)
    return ReplayRun.objects.latest("pk")


def counts(run):
    return run.waiting, run.in_progress, run.postponed


@pytest.mark.in_ci("*-task-undo")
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
        settlement.settle(claim(first.pk, first.kind), Done(None), retention=RETENTION)
    (held if "rate_key" in wait else declare("free", {}))(2, 0)
    which = [] if is_task else ["--operations"]
    cancel = cancel_all(*which)

    run = run_again(f"--cancelled-by={cancel}") if is_undo else run_again("*", *which)
    for _ in range(5):
        advance(run)
        outbox.enqueue_due([first.kind], 100)
    assert counts(run) == ((0, 1, 12) if is_undo else (3, 10, 0))
    report = command("bulk-actions", "show", run.pk)
    assert ("0 succeeded, 0 failed, 0 skipped, 12 postponed" in report) == is_undo


def test_the_trial_batch_of_an_undo_consists_of_calls_that_run(task, admin_client):
    @task("broken")
    def broken():
        raise ValueError

    for countdown in [300] * 12 + [None] * 12:
        broken.apply_async(countdown=countdown)
    run = advance(run_again(f"--cancelled-by={cancel_all()}"), 5)
    assert counts(run) == (2, 10, 12)
    page = read(admin_client, f"{ADMIN}/replayrun/{run.pk}/change/")
    assert "<dt>Postponed</dt><dd>12</dd>" in page
    testing.drain(raise_errors=False)
    assert advance(run).pause_reason == "10 of 10 have failed when they ran again."
    assert "12 postponed" in command("bulk-actions", "show", run.pk)


def test_an_undo_waits_for_a_retry(export):
    export.delay(1)
    run = advance(run_again(f"--cancelled-by={cancel_all()}"))
    Operation.objects.filter(state="pending").update(epoch=1, not_before=Now() + timedelta(0, 90))
    assert counts(advance(run)) == (0, 1, 0)


def test_scheduled_calls_do_not_inflate_the_time_left(export, admin_client):
    export.delay(1)
    run = advance(run_again(f"--cancelled-by={cancel_all()}"))
    for scheduled in (0, 500):
        ReplayRun.objects.update(succeeded=1, postponed=scheduled)
        page = read(admin_client, f"{ADMIN}/replayrun/{run.pk}/change/")
        assert (", about " in page) == (not scheduled)


@pytest.mark.parametrize("is_task", [True, False], ids=["task", "operation"])
def test_an_undo_skips_a_call_that_would_have_expired(task, ran, admin_client, is_task):
    def send_code(number: int) -> None:
        ran.append(number)

    for_task, for_operation = task("code", {"expires": 300}), operation("depot.code", expires=300)
    call = for_task(send_code).delay if is_task else for_operation(send_code).enqueue
    call(1)
    Operation.objects.update(expires_at=Now() - timedelta(seconds=1))
    call(2)
    which = [] if is_task else ["--operations"]
    cancel = cancel_all(*which)
    page = read(admin_client, f"{ADMIN}/operation/bulk/?action=run_again&cancelled_by={cancel}")
    run_again(f"--cancelled-by={cancel}")
    assert (finish().skipped, ran) == (1, [2])
    assert "It would have expired by now." in page

    run_again("*", *which)
    finish()
    assert ran == [2, 1]


@pytest.mark.parametrize("expires", [None, 300])
def test_only_celerys_expires_keeps_an_undo_from_a_call_that_had_started(
    task, admin_client, expires
):
    task("code", {"expires": 300})(lambda: None).apply_async(expires=expires)
    Operation.objects.update(epoch=1, expires_at=Now() - timedelta(seconds=1))
    page = f"{ADMIN}/operation/bulk/?action=run_again&cancelled_by={cancel_all()}"
    assert ("It would have expired by now." in read(admin_client, page)) == bool(expires)


@pytest.mark.parametrize("is_task", [True, False], ids=["task", "operation"])
def test_an_undo_warns_of_a_newer_call_on_the_resource(task, is_task):
    def book(account: int) -> None: ...

    options = {"resource": "account:{account}", "order": "fifo"}
    for_task, for_operation = task("book", options), operation("depot.book", **options)
    call = for_task(book).delay if is_task else for_operation(book).enqueue
    call(1)
    cancel = cancel_all(*[] if is_task else ["--operations"])
    for account in 2, 1:
        call(account)
        testing.drain()
        preview = command("calls", "bulk-run-again", f"--cancelled-by={cancel}")
        assert ("1 call may overwrite the work of a newer call" in preview) == (account == 1)


@pytest.fixture(params=["task", "operation"])
def prices(request, task):
    """Three cancelled calls with one debounced value. The first two were waiting for a retry."""
    sent, options = [], {"unique": "{product}", "debounce": 90}

    def push(product: int, price: int) -> None:
        sent.append(price)

    is_task = request.param == "task"
    call = (
        task("push", options)(push).delay
        if is_task
        else operation("depot.push", **options)(push).enqueue
    )
    for price in (10, 20, 30):
        Operation.objects.update(unique_key=None)  # as a claim does
        call(7, price)
    cancel = cancel_all(*[] if is_task else ["--operations"])
    ids = list(Operation.objects.order_by("seq").values_list("pk", flat=True))
    return SimpleNamespace(call=call, sent=sent, cancel=cancel, ids=ids)


def repeat(*ids):
    return run_all_again(ids, operator(), "Undo", successes=False)


def test_an_undo_keeps_the_newest_debounced_arguments(prices):
    run = advance(run_again(f"--cancelled-by={prices.cancel}"), 3)
    assert counts(run) == (0, 0, 3)
    assert predecessor(Operation.objects.get(state="pending")) == str(prices.ids[-1])
    testing.drain(skip_waits=True)
    assert prices.sent == [30]


@pytest.mark.parametrize(("product", "sent"), [(7, [40]), (8, [40, 30])])
def test_an_undo_skips_debounced_calls_after_a_newer_one_has_run(prices, product, sent):
    prices.call(product, 40)
    testing.drain(skip_waits=True)
    advance(run_again(f"--cancelled-by={prices.cancel}"), 3)
    testing.drain(skip_waits=True)
    assert prices.sent == sent


def test_the_copy_of_an_older_call_does_not_count_as_a_newer_call(prices):
    repeat(prices.ids[0])
    testing.drain(skip_waits=True)
    advance(run_again(f"--cancelled-by={prices.cancel}"), 3)
    testing.drain(skip_waits=True)
    assert prices.sent == [10, 30]


@pytest.mark.in_ci("task-*")
@pytest.mark.parametrize("order", [(0, 1, 2), (0, 2, 1), (2, 1, 0)])
def test_the_newest_arguments_also_win_across_batches(prices, order):
    for place in order:
        repeat(prices.ids[place])
    testing.drain(skip_waits=True)
    assert prices.sent == [30]


@pytest.mark.in_ci("task-*")
@pytest.mark.parametrize(
    ("when", "sent"), [("before", [40]), ("after", [40]), ("beside", [10, 40])]
)
def test_a_copy_never_replaces_the_arguments_of_a_new_call(prices, monkeypatch, when, sent):
    monkeypatch.setattr(unique_values, "PATIENCE", 0.02)
    if when == "before":
        prices.call(7, 40)
    with transaction.atomic():
        repeat(prices.ids[0])
        if when == "beside":
            elsewhere(lambda: prices.call(7, 40))
    if when == "after":
        prices.call(7, 40)
    assert [type(outcome) for outcome in repeat(*prices.ids[1:])] == [NotPossible] * 2
    testing.drain(skip_waits=True)
    assert prices.sent == sent


@pytest.mark.parametrize("steps", [0, 2])
def test_an_undo_counts_the_calls_whose_steps_repeat(task, admin_client, steps):
    @task("fulfil", {"steps": True})
    def fulfil(steps):
        for number in range(steps):
            current_claim().call(f"charge-{number}", str)
        raise fulfil.retry(countdown=600)

    fulfil.delay(steps)
    fulfil.delay(0)
    testing.drain()
    cancel = cancel_all()
    testing.drain()
    page = read(admin_client, f"{ADMIN}/operation/bulk/?action=run_again&cancelled_by={cancel}")
    preview = command("calls", "bulk-run-again", f"--cancelled-by={cancel}")
    said = StringIO()
    call_command(
        "sekali", "calls", "bulk-run-again", f"--cancelled-by={cancel}", *FAST, stderr=said
    )
    for text in (page, preview, said.getvalue()):
        assert ("1 call has finished steps" in text) == ("finished steps" in text) == bool(steps)
