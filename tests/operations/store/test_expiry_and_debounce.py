"""``expires=``, ``debounce=`` and ``max_delay=``."""

from datetime import datetime, timedelta

import pytest
from django.db import transaction
from django.db.models import F
from django.db.models.functions import Now
from django.utils import timezone

from operations import OperationFailed, operation
from operations.engine.broker import get_broker
from operations.models import DeadLetter, Operation
from operations.observability import process_counts
from operations.operators.diagnostics.figures import waiting
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.controls import kind_controls
from operations.store.ending import deferral, settlement
from operations.store.ending.ending_types import Retry
from operations.store.waiting import expiry
from operations.testing import drain, enqueued
from tests.lab.accepting import operator
from tests.operations.running.attempts.running import elsewhere, row
from tests.operations.store.steps import FAILURE, RETENTION, in_thread
from tests.operations.store.strict_kind import claim, due

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]

KIND = "t.job"
MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)


def declare(**options):
    def handler(n: int = 0) -> int:
        return n

    return operation(KIND, **options)(handler)


def let_expire(handle):
    Operation.objects.filter(pk=handle.id).update(expires_at=Now())


def test_the_deadline_counts_from_when_it_may_start():
    job, at = declare(expires=MINUTE), timezone.now() + HOUR
    assert row(job.using(run_after=at).enqueue()).expires_at == at + MINUTE
    assert row(job.using(run_after=at).enqueue_many([{}])[0]).expires_at == at + MINUTE
    assert row(job.using(expires=at, key="k").enqueue()).expires_at == at
    own = row(job.using(expires=HOUR, run_after=-HOUR).enqueue())
    assert own.expires_at == own.created_at + HOUR


@pytest.mark.parametrize("wrong", [5, -MINUTE, timedelta.max, datetime(2030, 1, 1)])  # noqa: DTZ001
def test_a_wrong_deadline_is_named(wrong):
    with pytest.raises((TypeError, ValueError), match="expires"):
        declare().using(expires=wrong)


def test_an_operation_of_a_paused_kind_expires_and_is_counted(monkeypatch):
    job, counts = declare(expires=HOUR), []
    monkeypatch.setattr(process_counts, "add", counts.append)
    kind_controls.change(KIND, operator(), "a test", paused=True)
    late, other = job.enqueue(), job.enqueue()
    let_expire(late)
    Dispatcher(get_broker()).run(lambda _: True)
    with pytest.raises(OperationFailed) as failed:
        late.wait()
    assert (failed.value.state, failed.value.error["code"]) == ("cancelled", "expired")
    assert row(other).state == "pending"
    assert {("sekali_messages_without_attempt_total", KIND, "expired"): 1} in counts
    assert not DeadLetter.objects.exists()


def test_a_late_message_cancels_the_operation_and_frees_its_resource():
    job = declare(expires=HOUR, resource="r", order="fifo")
    late, other = job.enqueue(), job.enqueue()
    deferral.set_aside(other.id, KIND)
    let_expire(late)
    assert claim(late.id, KIND) is None
    assert [message.id for message in deferral.set_aside(late.id, KIND)] == [other.id]
    assert row(late).state == "cancelled"


def test_an_operation_that_has_started_does_not_expire():
    handle = declare(expires=HOUR).enqueue()
    settlement.settle(claim(handle.id, KIND), Retry(FAILURE, 0), retention=RETENTION)
    let_expire(handle)
    assert expiry.expire() == 0
    assert claim(handle.id, KIND)


def test_a_call_does_not_expire_with_the_operation_that_it_joins():
    job = declare(expires=HOUR, unique="u")
    first = job.enqueue()
    let_expire(first)
    with transaction.atomic():
        assert job.enqueue().id == first.id
        assert elsewhere(expiry.expire) == 0
    job.using(expires=timedelta(microseconds=1)).enqueue()
    assert expiry.expire() == 0


def test_a_parent_sees_that_its_child_has_expired():
    child = declare(expires=timedelta(microseconds=1))

    @operation("t.parent", atomic=False)
    def parent(claim) -> list[str]:
        return [each.error["code"] for each in claim.map("children", child, [{}])]

    handle = parent.enqueue()
    drain()
    assert handle.wait(0) == ["expired"]


def test_nothing_expires_by_default():
    handle = declare().enqueue()
    Operation.objects.update(created_at=F("created_at") - 1000 * HOUR)
    assert (row(handle).expires_at, expiry.expire()) == (None, 0)


def test_a_throttled_operation_expires():
    job = declare(expires=HOUR, rate="1/h", rate_key="{n}")
    first, late = job.enqueue(), job.enqueue()
    assert claim(first.id, KIND)
    Dispatcher(get_broker()).round()
    let_expire(late)
    assert "expired" in waiting.reasons(row(late))[0].text
    assert (row(late).throttled, expiry.expire(), row(late).state) == (True, 1, "cancelled")


def test_skipped_time_counts_for_the_deadline():
    job = declare(expires=MINUTE).using(run_after=HOUR)
    handles = job.enqueue(), job.using(expires=timezone.now() + MINUTE).enqueue()
    drain(skip_waits=True)
    assert [row(handle).state for handle in handles] == ["done", "cancelled"]


def test_each_call_restarts_the_quiet_period_and_the_last_arguments_win():
    job = declare(unique="u", debounce=2 * HOUR, resource="r{n}", expires=MINUTE)
    first = job.enqueue(1)
    before = row(first)
    assert before.not_before == before.created_at + 2 * HOUR
    assert {each.id for each in job.enqueue_many([{"n": 2}, {"n": 3}])} == {first.id}
    after = row(first)
    assert after.not_before > before.not_before
    assert (after.resource, after.expires_at) == ("r3", after.not_before + MINUTE)
    assert "debounced" in waiting.reasons(after)[0].text
    drain()
    assert enqueued(job) == [{"n": 3}]
    drain(skip_waits=True)
    assert first.wait(0) == 3


def test_without_max_delay_nothing_caps_the_wait():
    job = declare(unique="u", debounce=48 * HOUR)
    handle = job.enqueue(1)
    Operation.objects.update(created_at=F("created_at") - 1000 * HOUR)
    job.enqueue(2)
    assert row(handle).not_before > timezone.now() + 47 * HOUR


def test_max_delay_bounds_the_wait():
    job = declare(unique="u", debounce=MINUTE, max_delay=HOUR)
    handle = job.enqueue(1)
    Operation.objects.update(created_at=F("created_at") - HOUR)
    job.enqueue(2)
    assert due() == [handle.id]
    job.enqueue(3)
    assert due() == [], "its message is still good"
    assert claim(handle.id, KIND).payload == {"n": 3}


def test_a_call_puts_off_an_operation_whose_message_is_sent():
    job = declare(unique="u", debounce=MINUTE)
    handle = job.enqueue(1)
    Operation.objects.update(run_after=Now(), not_before=Now(), due_at=Now(), asleep=False)
    assert due() == [handle.id]
    job.enqueue(2)
    assert claim(handle.id, KIND) is None
    assert (row(handle).asleep, row(handle).sent_at) == (True, None)


def test_no_claim_comes_before_the_commit_and_a_later_call_gets_a_new_operation():
    job = declare(unique="u", debounce=MINUTE, max_delay=MINUTE)
    first = job.enqueue(1)
    Operation.objects.update(created_at=F("created_at") - HOUR)
    job.enqueue(2)
    with transaction.atomic():
        job.enqueue(3)
        assert elsewhere(lambda: claim(first.id, KIND)) is None
    assert claim(first.id, KIND).payload == {"n": 3}
    assert job.enqueue(4).id != first.id


def test_simultaneous_calls_make_one_operation():
    job = declare(unique="u", debounce=MINUTE)
    calls = [in_thread(lambda: job.enqueue().id) for _ in range(6)]
    for thread, _ in calls:
        thread.join()
    assert {answers[0] for _, answers in calls} == {Operation.objects.get().id}


def test_a_call_with_a_key_is_not_debounced():
    job = declare(unique="u", debounce=MINUTE)
    job.enqueue(1)
    assert claim(job.using(key="k").enqueue(2).id, KIND)


@pytest.mark.parametrize("delay", [None, HOUR])
def test_drain_can_run_one_round(delay):
    @operation(KIND)
    def again(n: int) -> None:
        again.using(run_after=delay).enqueue(n + 1)

    again.enqueue(0)
    for expected in (1, 2):
        drain(once=True, skip_waits=True)
        assert enqueued(again) == [{"n": expected}]
