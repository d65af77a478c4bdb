"""A worker that was taken for lost stores its call's outcome after all, where that is safe."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from uuid import uuid4

import pytest
from celery import chord
from django.db import connection

from locks import Lease
from operations import Handle, NotReady, Refused
from operations.celery.dispatcher import endings
from operations.models import DeadLetter, Operation
from operations.store.claiming import claims
from operations.store.ended import dead_letters
from operations.store.ending import rescue, taking_back
from tests.contract import feature
from tests.contract.lost_claims import DEAD, lose_claim
from tests.lab.jobs import Tasks, act_as_child

pytestmark = pytest.mark.slow

PLAIN = {"atomic": False}


@pytest.fixture(autouse=True)
def _one_loss_is_final(settings):
    settings.SEKALI_MAX_LOSSES = 1


@pytest.fixture
def tasks(durable_app, database, broker, monkeypatch):
    act_as_child(monkeypatch)
    durable_app.conf.result_backend = broker.url
    return Tasks(durable_app)


def letters():
    return list(DeadLetter.objects.order_by("id").values_list("state", "error_type"))


WITHDRAWN, OPEN = ("discarded", "WorkerLost"), ("open", "WorkerLost")


@feature(DEAD)
def test_the_call_is_done_and_its_letter_is_closed(jobs):
    @jobs.declare(**PLAIN)
    def pay():
        lose_claim()
        assert letters() == [OPEN]
        return "paid"

    row = jobs.attempt(jobs.call(pay))
    assert (Handle(row.id).wait(0), row.error, letters()) == ("paid", None, [WITHDRAWN])


@feature(DEAD)
@pytest.mark.parametrize(
    ("error", "state"),
    [(ConnectionError(), "pending"), (NotReady(60), "pending"), (Refused("no"), "failed")],
)
def test_a_retry_a_wait_or_a_refusal_is_not_dropped(jobs, error, state):
    errors, retries = [error], {"autoretry_for": (ConnectionError,)}

    @jobs.declare(**PLAIN, for_operation=retries, for_task=retries)
    def pay():
        if errors:
            lose_claim()
            raise errors.pop()

    row = jobs.attempt(jobs.call(pay))
    assert (row.state, letters()) == (state, [WITHDRAWN])
    if state == "pending":
        jobs.skip_wait()
        assert jobs.attempt(row).state == "done"


@feature(DEAD)
def test_a_failure_gets_a_letter_with_its_own_error(jobs):
    @jobs.declare(**PLAIN, for_operation={"max_retries": 0})
    def pay():
        lose_claim()
        raise KeyError("card")

    assert jobs.attempt(jobs.call(pay)).state == "dead"
    assert letters() == [WITHDRAWN, ("open", "KeyError")]


@feature(DEAD)
@pytest.mark.parametrize(
    ("decision", "state"), [("replayed", "pending"), ("discarded", "cancelled")]
)
def test_an_operators_decision_wins(jobs, decision, state):
    @jobs.declare(**PLAIN)
    def pay():
        lose_claim()
        letter, how = DeadLetter.objects.get().pk, {"by": None, "reason": "checked"}
        if decision == "replayed":
            assert dead_letters.replay(letter, **how)
        else:
            undo = {"compensation": None, "compensation_id": uuid4(), "retention": timedelta(1)}
            assert dead_letters.discard(letter, **undo, **how)

    assert jobs.attempt(jobs.call(pay)).state == state
    assert letters() == [(decision, "WorkerLost")]


@feature(DEAD)
def test_the_letter_of_a_later_attempt_stays(jobs):
    @jobs.declare(**PLAIN)
    def pay():
        lose_claim()
        assert dead_letters.replay(DeadLetter.objects.get().pk, by=None)
        row = Operation.objects.get()
        assert claims.claim(row.id, row.kind, claimed_by="other#1", fifo=False)
        rescue.rescue_claims_of("other")

    assert jobs.attempt(jobs.call(pay)).state == "dead"
    assert letters() == [("replayed", "WorkerLost"), OPEN]


@feature(DEAD)
@pytest.mark.parametrize("lost", ["resource", "lease"])
def test_the_letter_stays_after_a_lost_lease(jobs, locks, lost):
    @jobs.declare(**PLAIN, **{"resource": "account"} if lost == "resource" else {})
    def pay():
        with Lease("ledger", ttl=30):
            lose_claim()
            if lost == "lease":
                locks.flush()

    assert (jobs.attempt(jobs.call(pay)).state, letters()) == ("dead", [OPEN])


@feature(DEAD)
@pytest.mark.parametrize("is_passed", [False, True])
def test_a_fifo_call_is_done_unless_another_has_had_its_resource(jobs, locks, is_passed):
    @jobs.declare(**PLAIN, resource="account")
    def close(): ...

    @jobs.declare(**PLAIN, resource="account", order="fifo")
    def book(number):
        if number == 1:
            lose_claim()
            if is_passed:
                with ThreadPoolExecutor() as pool:
                    assert pool.submit(run_elsewhere, close).result().state == "done"

    def run_elsewhere(job):
        with closing(connection):
            return jobs.attempt(jobs.call(job))

    first, second = jobs.call(book, 1), jobs.call(book, 2)
    states = [jobs.attempt(first).state, jobs.attempt(second).state]
    expected = (["dead", "pending"], [OPEN]) if is_passed else (["done", "done"], [WITHDRAWN])
    assert (states, letters()) == expected


@feature(DEAD)
def test_a_lost_response_does_not_keep_the_outcome_from_being_stored(jobs, monkeypatch):
    take_back = taking_back.take_back
    monkeypatch.setattr(taking_back, "take_back", lambda row: take_back(row) and take_back(row))
    assert jobs.attempt(jobs.call(jobs.declare(**PLAIN)(lose_claim))).state == "done"


@pytest.mark.parametrize("follower", ["errback", "chord", "chord after a link"])
def test_the_letter_stays_if_other_work_reacts_to_the_failure(tasks, follower):
    pay, other = tasks.declare()(lose_claim), tasks.declare()(uuid4).si()
    if follower == "errback":
        pay.apply_async(link_error=other)
    else:
        chord([pay.si() if follower == "chord" else pay.si() | other], other.clone()).delay()
    assert tasks.attempt(Operation.objects.get()).state == "dead"
    assert (letters(), DeadLetter.objects.get().function_finished) == ([OPEN], True)


@feature(DEAD)
def test_the_letter_stays_if_the_call_has_a_callback_for_failures(jobs):
    options = {"on_failure": lambda error: error}
    pay = jobs.declare(**PLAIN, for_operation=options)(lose_claim)
    row = jobs.attempt(jobs.call(pay))
    assert row.state == ("done" if jobs.is_task else "dead")


def test_a_retry_keeps_its_queue_and_replaces_a_reported_failure(tasks):
    @tasks.declare(for_task={"bind": True})
    def pay(self):
        if self.request.retries:
            return "paid"
        lose_claim()
        endings.announce([row.kind])
        assert result.failed()
        raise self.retry(countdown=60, queue="slow")

    row = tasks.call(pay)
    result = tasks.app.AsyncResult(row.payload["celery"]["id"])
    row = tasks.attempt(row)
    assert (row.state, row.queue, row.announced) == ("pending", "slow", None)
    tasks.skip_wait()
    tasks.attempt(row)
    assert tasks.app.AsyncResult(result.id).result == "paid"
