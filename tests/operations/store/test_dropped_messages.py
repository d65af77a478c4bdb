"""A message that finds its call locked by a merging caller is replaced once the lock is gone."""

from datetime import timedelta

import pytest
from django.db import transaction
from django.db.models import F
from django.db.models.functions import Now

from operations import operation
from operations.engine.attempts.executor import Executor
from operations.engine.attempts.session import Session
from operations.engine.broker import get_broker
from operations.engine.store.candidates import Candidates
from operations.models import Operation
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.housekeeping import prune
from operations.store.waiting import outbox
from tests.operations.running.attempts.running import elsewhere, sql

pytestmark = pytest.mark.usefixtures("own_kinds", "database", "broker", "locks")

DAY = timedelta(days=1)
DEBOUNCE = {"debounce": 60, "max_delay": 60}


@pytest.fixture(autouse=True)
def _no_message_becomes_overdue(settings):
    settings.SEKALI_LOST_MESSAGE_AGE = 3600


def declare(ran, **options):
    @operation("t.index", unique="all", **options)
    def index(version: int) -> None:
        ran.append(version)

    return index


def make_due(handle):
    call = Operation.objects.filter(pk=handle.id)
    call.update(created_at=Now() - DAY, not_before=Now(), due_at=Now())
    return handle.id


def dispatch():
    Dispatcher(get_broker()).round()
    return [message.id for message in outbox.enqueue_due(["t.index"], 10)]


def deliver(job, id):
    Executor("w", Session()).execute(id, job.kind, None)


@pytest.mark.parametrize("options", [{"expires": DAY}, DEBOUNCE], ids=["expires", "debounce"])
def test_each_dropped_message_is_replaced_once(options):
    job = declare([], **options)
    id = make_due(job.enqueue(1))
    assert dispatch() == [id]
    for rolls_back in (True, False):
        with transaction.atomic():
            assert job.enqueue(2).id == id
            elsewhere(lambda: deliver(job, id))
            assert elsewhere(dispatch) == []
            transaction.set_rollback(rolls_back)
        assert [dispatch(), dispatch()] == [[id], []]


def test_pruning_keeps_the_mark_until_the_message_is_replaced():
    job = declare([], expires=DAY)
    id = make_due(job.enqueue(1))
    dispatch()
    with transaction.atomic():
        job.enqueue(2)
        elsewhere(lambda: deliver(job, id))
    Operation.objects.update(sent_at=F("sent_at") - DAY)
    sql("UPDATE operations_heartbeat SET expires_at = expires_at - interval '1 day'")
    sql(prune._HEARTBEATS)
    assert dispatch() == [id]
    sql(prune._HEARTBEATS)
    assert sql("SELECT count(*) FROM operations_heartbeat") == 0


@pytest.mark.parametrize("is_pulled", [False, True])
def test_newer_arguments_do_not_overtake_a_call_that_a_worker_found_locked(is_pulled):
    job = declare(ran := [], **DEBOUNCE)

    def pull():
        Dispatcher(get_broker()).round()
        executor = Executor("w", Session())
        while claim := executor.claim(Candidates(job.kind), job.kind, None):
            executor.attempt(claim)

    first = make_due(job.enqueue(1))
    assert outbox.end_delays(1) if is_pulled else dispatch()
    with transaction.atomic():
        job.enqueue(2)
        elsewhere(pull if is_pulled else lambda: deliver(job, first))
    with transaction.atomic():
        assert job.enqueue(3).id == first
    assert make_due(job.enqueue(4)) != first, "the first call takes no further arguments"
    if is_pulled:
        pull()
    for id in dispatch():
        deliver(job, id)
    assert ran == [3, 4]
