"""Features that meet when an operation starts."""

from datetime import timedelta

import pytest
from django.db import transaction
from django.db.models import F
from django.db.models.functions import Now

from operations import NotAccepting, operation
from operations.engine.store.first_due import Fronts
from operations.models import KindControl, Operation
from operations.store.claiming import claims, next_up
from operations.store.controls.load_shedding import LoadShedding
from operations.store.ending import deferral, settlement
from operations.store.ending.cancellation import request_cancel
from operations.store.ending.ending_types import Done
from operations.store.waiting import outbox
from tests.lab.accepting import backlog
from tests.lab.query_plans import explained
from tests.lab.scripted.operations import local
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import attempt, row, sql
from tests.operations.store.steps import RETENTION, in_thread
from tests.operations.store.strict_kind import accept_one, claim, due, kill

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]

LOCAL = "scripted.local"


@pytest.mark.parametrize("guarded", [True, False])
def test_an_exclusive_claim_sees_a_shared_one_that_was_under_way(guarded, monkeypatch):
    """The shared one has a slot above 0, so the unique index does not keep them apart."""

    @operation("t.shared", resource="r", concurrency=3)
    def shared() -> None: ...

    if not guarded:
        monkeypatch.setattr(claims, "LOCK_RESOURCE", "SELECT %(id)s::uuid")
    first, second = shared.enqueue(), shared.enqueue()
    running = claim(first.id, "t.shared")
    with transaction.atomic():
        assert claim(second.id, "t.shared")

        def finish_and_overtake():
            settlement.settle(running, Done(None), retention=RETENTION)
            return claim(local.using(priority=10).enqueue(on="r").id, LOCAL)

        thread, answers = in_thread(finish_and_overtake)
        wait_until(lambda: answers or sql("SELECT count(*) FROM pg_locks WHERE NOT granted"))
    thread.join()
    assert (answers == [None]) == guarded


def test_a_resource_that_is_freed_between_claim_and_park_is_not_left_idle():
    running, waiting = claim(local.enqueue(on="r").id, LOCAL), local.enqueue(on="r")
    assert claim(waiting.id, LOCAL) is None
    settlement.settle(running, Done(None), retention=RETENTION)
    assert [message.id for message in deferral.set_aside(waiting.id, LOCAL)] == [waiting.id]


def test_the_sweep_wakes_what_a_dead_process_did_not(monkeypatch):
    running, waiting = claim(accept_one(LOCAL), LOCAL), accept_one(LOCAL)
    assert due() == []
    with monkeypatch.context() as dying:
        dying.setattr(next_up, "wake", lambda *_, **__: [])
        settlement.settle(running, Done(None), retention=RETENTION)
    assert due() == []
    next_up.sweep()
    assert due() == [waiting]


def test_a_kind_without_workers_keeps_its_place_only_for_a_while():
    first, second = local.enqueue(on="r"), accept_one("scripted.split")
    assert claim(second, "scripted.split") is None
    Operation.objects.filter(pk=first.id).update(due_at=F("due_at") - timedelta(minutes=1))
    assert claim(second, "scripted.split")


@pytest.mark.parametrize(("limit", "starts"), [({"rate": 0.01}, 1), ({"max_running": 2}, 2)])
def test_limits_hold_for_messages_that_piled_up(limit, starts):
    backlog(8, sent=True)
    KindControl.objects.create(kind=LOCAL, **limit)
    ids = Operation.objects.values_list("id", flat=True)
    for thread, _ in [in_thread(lambda id=id: claim(id, LOCAL)) for id in ids]:
        thread.join()
    assert Operation.objects.filter(state="running").count() == starts


@pytest.mark.new_database
def test_no_second_has_more_starts_than_the_rate():
    backlog(12, sent=True)
    KindControl.objects.create(kind=LOCAL, rate=5)
    for id in Operation.objects.values_list("id", flat=True):
        wait_until(lambda id=id: claim(id, LOCAL))
    starts = sorted(Operation.objects.values_list("started_at", flat=True))
    assert min(b - a for a, b in zip(starts, starts[5:], strict=False)) >= timedelta(seconds=1)


def test_sleepers_of_one_kind_do_not_delay_those_of_another():
    backlog(50)
    other = accept_one("scripted.split")
    Operation.objects.update(asleep=True)
    assert len(outbox.end_delays(10)) == 11
    assert not Operation.objects.get(pk=other).asleep


def test_load_shedding_refuses_operations_without_an_owner(settings, monkeypatch):
    monkeypatch.setattr("operations.store.controls.load_shedding.INTERVAL", 600)  # a refusal lasts
    settings.SEKALI_SHED_DEPTH = 100
    backlog(101)
    LoadShedding().update()
    with pytest.raises(NotAccepting):
        local.enqueue()


def test_a_started_workflow_behind_a_dead_one_can_be_cancelled(locks):
    @operation("t.flow", resource="r", order="fifo", on_dead="block", atomic=False)
    def flow(claim) -> None:
        claim.wait_for("go")

    earlier = local.using(run_after=timedelta(days=1)).enqueue(on="r")
    handle = flow.enqueue()
    assert attempt(handle).asleep
    outbox.run_now([earlier.id])
    kill(earlier.id, LOCAL)
    handle.signal("go")
    assert due() == []
    assert row(handle).parked
    assert handle.cancel()
    assert due() == [handle.id]
    assert attempt(handle).state == "cancelled"


def pages(function):
    with explained() as statements:
        function()
    return sum(statement.pages for statement in statements)


def test_cancelling_operations_that_share_a_resource_is_linear():
    def cost(count):
        backlog(count, resource=f"r{count}")
        ids = list(Operation.objects.filter(state="pending").values_list("id", flat=True))
        return pages(lambda: request_cancel(ids)) / count

    assert cost(100) * 2 > cost(1_000)


def test_parked_operations_cost_the_dispatcher_nothing():
    def cost(count):
        assert claim(accept_one(LOCAL, on=f"r{count}"), LOCAL)
        backlog(count, "scripted.fifo", resource=f"r{count}")
        Operation.objects.update(due_at=Now())
        assert due() == []
        sql("VACUUM ANALYZE operations_operation")
        return pages(lambda: Fronts().due([LOCAL, "scripted.fifo"]))

    assert cost(200) + 10 > cost(2_000)


@pytest.mark.parametrize("obstacle", ["a paused kind", "a dead one"])
def test_the_sweep_does_not_read_a_line_that_cannot_move(obstacle):
    KindControl.objects.create(kind="scripted.split", paused=True)

    def cost(count):
        if obstacle == "a dead one":
            kill(accept_one(on=f"r{count}"))
        else:
            accept_one("scripted.split", on=f"r{count}")
        backlog(count, "scripted.strict", resource=f"r{count}")
        assert due("scripted.strict") == []
        sql("VACUUM ANALYZE operations_operation")
        return pages(next_up.sweep)

    assert cost(200) + 25 > cost(2_000)


@pytest.mark.parametrize("behind", ["another kind", "a cancelled one"])
def test_the_sweep_finds_what_may_pass_a_blocked_line(behind):
    kill(accept_one())
    accept_one()
    id = accept_one(LOCAL if behind == "another kind" else "scripted.strict")
    Operation.objects.filter(state="pending").update(parked=True)
    Operation.objects.filter(pk=id).update(cancel_requested=behind == "a cancelled one")
    assert due() == []
    next_up.sweep()
    assert due() == [id]
