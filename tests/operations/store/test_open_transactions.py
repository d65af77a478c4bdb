"""Nothing waits for a transaction of a user, however long it stays open."""

import threading
from datetime import timedelta

import pytest
from django.db import transaction
from django.db.models.functions import Now

from locks import Lease
from operations import operation
from operations.calling.schedules import Scheduler
from operations.engine.attempts.executor import Executor
from operations.engine.attempts.session import Session
from operations.engine.broker import get_broker
from operations.engine.store.candidates import Candidates
from operations.engine.store.first_due import Fronts
from operations.models import Operation, Schedule, Step
from operations.operators.diagnostics.doctor import work
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.claiming import claims
from operations.store.running import steps
from operations.store.waiting import outbox
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import attempt, elsewhere, row, sql
from tests.operations.store.steps import in_thread

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker", "locks")]

DAY = timedelta(days=1)


@pytest.fixture
def index():
    @operation("t.index", unique="{product}", resource="product:{product}")
    def index(product: int) -> None: ...

    return index


def impatiently(function):
    """On another connection, on which any wait for a lock is an error."""
    return elsewhere(lambda: sql("SET lock_timeout = '1ms'") or function())


def make_due(handle):
    Operation.objects.filter(pk=handle.id).update(not_before=Now())


def test_a_joined_operation_starts_only_after_the_commit_and_holds_no_worker(index):
    handle = index.enqueue(1)
    with transaction.atomic():
        assert index.enqueue(1).id == handle.id
        assert impatiently(lambda: index.enqueue(1).id) == handle.id
        waiting = impatiently(lambda: attempt(handle))
        assert (waiting.state, waiting.attempts) == ("pending", 0)
        assert "still open" in waiting.deferred_why
    make_due(handle)
    assert attempt(handle).state == "done"
    assert index.enqueue(1).id != handle.id


@pytest.mark.in_ci("*-sent")
@pytest.mark.parametrize("way", ["pulled", "woken", "sent"])
@pytest.mark.parametrize(
    "options",
    [{}, {"expires": DAY}, {"debounce": timedelta(seconds=1), "max_delay": timedelta(seconds=1)}],
    ids=["unique", "expires", "debounce"],
)
def test_callers_that_overlap_do_not_keep_a_merged_operation_from_starting(options, way):
    job = operation("t.merged", unique="all", **options)(lambda: None)
    first = job.enqueue()
    Operation.objects.update(created_at=Now() - DAY, not_before=Now(), due_at=Now(), asleep=False)
    joined, stopping = [], threading.Event()

    def call_steadily():
        while not stopping.is_set():
            with transaction.atomic():
                joined.append(job.enqueue().id)
                stopping.wait(0.1)

    def sent():
        outbox.enqueue_due([job.kind.name], 10)
        return [first.id] if row(first).sent_at else []

    def has_run():
        executor = Executor("w", Session())
        if way != "pulled":
            for id in [first.id] if way == "woken" else sent():
                executor.execute(id, job.kind, None)
        elif claim := executor.claim(Candidates(job.kind), job.kind, None):
            executor.attempt(claim)
        return row(first).state == "done"

    callers = [in_thread(call_steadily) for _ in range(4)]
    try:
        wait_until(lambda: len(joined) > 4)
        wait_until(has_run)
    finally:
        stopping.set()
        for thread, _ in callers:
            thread.join()
    assert [answers for _, answers in callers] == [[None]] * 4
    assert joined[0] == first.id != job.enqueue().id


def test_unique_holds_while_other_code_has_the_lease(index):
    with Lease("product:1", ttl=60):
        handle = index.enqueue(1)
        assert attempt(handle).state == "pending"
        claimed = make_due(handle) or claims.claim(handle.id, "t.index", claimed_by="w", fifo=False)
        assert claimed is not None
        assert {index.enqueue(1).id for _ in range(8)} == {handle.id}


def test_the_earlier_start_of_a_unique_value_wins(index):
    handle = index.using(run_after=timedelta(days=1)).enqueue(1)
    index.using(run_after=timedelta(days=2)).enqueue(1)
    assert row(handle).not_before - row(handle).created_at < timedelta(days=1, hours=1)
    assert Fronts().due(["t.index"]) == {}
    assert index.enqueue(1).id == handle.id
    assert [message.id for message in outbox.enqueue_due(["t.index"], 1)] == [handle.id]
    assert attempt(handle).state == "done"


def test_bulk_callers_with_different_values_do_not_wait_for_each_other(index):
    with transaction.atomic():
        handles = index.enqueue_many([{"product": 2}, {"product": 1}])
        impatiently(lambda: index.enqueue_many([{"product": 3}]))
    assert [row(handle).resource for handle in handles] == ["product:2", "product:1"]
    assert Operation.objects.count() == 3


@pytest.mark.parametrize("is_queued", [True, False])
def test_other_schedules_fire_beside_a_transaction_with_the_same_unique_value(is_queued):
    @operation("t.count", unique="count", every=timedelta(hours=1))
    def count() -> None: ...

    @operation("t.other", every=timedelta(hours=1))
    def other() -> None: ...

    scheduler = Scheduler()
    scheduler.tick()
    Schedule.objects.filter(name__startswith="t.").update(next_at=Now())
    if is_queued:
        count.enqueue()
    with transaction.atomic():
        count.enqueue()
        elsewhere(scheduler.tick)
    scheduler.tick()
    counts = ["t.count"] * (1 if is_queued else 2)  # the tick cannot see an uncommitted call
    assert sorted(Operation.objects.values_list("kind", flat=True)) == [*counts, "t.other"]


def test_the_dispatcher_looks_past_locked_operations(index):
    handles = index.enqueue_many({"product": number} for number in range(10, 50))
    Operation.objects.update(sent_at=None, due_at=Now())
    with transaction.atomic():
        for handle in handles[:30]:
            handle.cancel()
        sent = impatiently(lambda: outbox.enqueue_due(["t.index"], 2))
    assert [message.id for message in sent] == [handle.id for handle in handles[30:32]]


@pytest.fixture
def receiver():
    @operation("t.receiver", atomic=False)
    def receiver(claim) -> str:
        try:
            return claim.wait_for("go", timeout=3600)
        except TimeoutError:
            return "timed out"

    return receiver.enqueue()


def test_a_receiver_goes_to_sleep_beside_an_open_signal_and_continues_after_it(receiver):
    with transaction.atomic():
        assert receiver.signal("go", "sent")
        assert impatiently(lambda: attempt(receiver)).asleep
    assert attempt(receiver).state == "pending", "only the dispatcher knows of the signal"
    assert Dispatcher(get_broker()).round() == 1
    assert attempt(receiver).result == "sent"


def test_a_wait_does_not_time_out_past_a_signal_that_was_accepted(receiver):
    attempt(receiver)
    steps.skip_waits([receiver.id])
    with transaction.atomic():
        assert receiver.signal("go", "sent")
        assert impatiently(lambda: attempt(receiver)).state == "pending"
        assert Step.objects.get().timed_out
    steps.deliver_signals()
    assert attempt(receiver).result == "sent"


def test_doctor_names_a_transaction_that_holds_back_vacuum(monkeypatch):
    assert list(work.check_old_transactions()) == []
    monkeypatch.setattr(work, "OLD_TRANSACTION", 0)
    with transaction.atomic():
        pid = sql("SELECT pg_backend_pid() FROM txid_current()")
        (finding,) = elsewhere(lambda: list(work.check_old_transactions()))
    assert f"session {pid} " in finding.problem
