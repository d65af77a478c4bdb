"""Callers with the same ``unique`` value, in transactions that overlap."""

import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from queue import Queue
from threading import Semaphore
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.db import OperationalError, connection, transaction
from django.test.utils import CaptureQueriesContext

from operations import operation
from operations.celery.caller import non_transactional
from operations.models import Operation
from operations.store.accepting import acceptance, unique_values
from operations.testing import drain
from tests.lab.waiting import PATIENCE
from tests.operations.running.attempts.running import elsewhere, sql

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]

each_way_to_merge = pytest.mark.parametrize("options", [{}, {"expires": 3600}, {"debounce": 60}])


@pytest.fixture(autouse=True)
def _little_patience(monkeypatch):
    monkeypatch.setattr(unique_values, "PATIENCE", 0.02)


def declare(ran=None, **options):
    @operation("t.index", unique="{product}", **options)
    def index(product: int, version: int = 0) -> None:
        if ran is not None:
            ran.append(version)

    return index


def without_blocking(function):
    return elsewhere(lambda: sql("SET lock_timeout = '200ms'") or function())


@each_way_to_merge
@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_call_beside_an_open_transaction_is_stored_and_takes_later_calls(options, rolls_back):
    job = declare(**options)
    with transaction.atomic():
        first = job.enqueue(1)
        own, later = without_blocking(lambda: [job.enqueue(1), job.enqueue(1)])
        transaction.set_rollback(rolls_back)
    assert first.id != own.id == later.id
    job.enqueue(1)
    drain(skip_waits=True)
    assert [row.state for row in Operation.objects.all()] == ["done"] * (2 - rolls_back)


def test_without_the_advisory_lock_the_call_waits_in_the_database(monkeypatch):
    for name in ("JOIN_UNIQUE", "ACCEPT_UNIQUE"):
        statement = getattr(acceptance, name).replace(acceptance._TRY_LOCK, "true")
        monkeypatch.setattr(acceptance, name, statement)
    job = declare()
    with transaction.atomic():
        job.enqueue(1)
        with pytest.raises(OperationalError, match="lock timeout"):
            without_blocking(transaction.atomic(lambda: job.enqueue(1)))


@pytest.mark.quick
def test_a_transaction_waits_only_once_and_keeps_its_lock_timeout(monkeypatch):
    # Count only the pauses. With a real clock, the first call may leave a few milliseconds unused.
    monkeypatch.setattr(unique_values, "time", Mock(monotonic=lambda: 0))
    job = declare()

    @transaction.atomic
    def request():
        job.enqueue(1)
        with CaptureQueriesContext(connection) as queries:
            job.enqueue(2)  # the other transaction has this value
            job.enqueue(3)  # nobody has this one
        return len(queries), sql("SHOW lock_timeout")

    with transaction.atomic():
        job.enqueue_many([{"product": 1}, {"product": 2}])
        assert without_blocking(request) == (4, "200ms")


@pytest.mark.quick
@pytest.mark.parametrize(("more", "expected"), [([], [2, 3]), ([4], [4, 4])])
def test_the_last_arguments_run_last(more, expected):
    job = declare(ran := [], debounce=60)
    job.enqueue(1, 1)
    with transaction.atomic():
        job.enqueue(1, 2)
        without_blocking(lambda: job.enqueue(1, 3))
    for version in more:
        job.enqueue(1, version)
    drain(skip_waits=True)
    assert ran == expected


@each_way_to_merge
def test_an_import_takes_few_locks_and_its_calls_still_merge(options):
    job, products = declare(**options), range(unique_values.MOST_LOCKS + 5)
    locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
    with transaction.atomic():
        ids = [job.enqueue(product).id for product in products]
        assert sql(locks) == unique_values.MOST_LOCKS
    assert [job.enqueue(product).id for product in products] == ids


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_a_call_that_a_strict_transaction_cannot_see_does_not_abort_it(level):
    job = declare()
    with transaction.atomic():
        sql(f"SET TRANSACTION ISOLATION LEVEL {level}")
        assert not Operation.objects.exists()
        elsewhere(lambda: job.enqueue(1))
        assert job.enqueue(1).id == job.enqueue(1).id
    assert Operation.objects.count() == 2


@pytest.mark.in_ci("options0")
@each_way_to_merge
def test_transactions_in_random_orders_all_commit_and_get_their_results(options):
    job = declare(**options)

    def request(seed):
        products = random.Random(seed).sample(range(6), 4)
        return elsewhere(transaction.atomic(lambda: [job.enqueue(each).id for each in products]))

    with ThreadPoolExecutor(4) as pool:
        ids = {id for ids in pool.map(request, range(12)) for id in ids}
    drain(skip_waits=True)
    assert set(Operation.objects.filter(state="done").values_list("id", flat=True)) == ids


@pytest.mark.parametrize("options", [{"expires": 3600}, {"debounce": 60}])
def test_a_caller_waits_anew_for_each_short_transaction(monkeypatch, options):
    """Each of five transactions holds the call for 0.4 seconds of the caller's clock."""
    job, pauses, goes_on = declare(**options), Queue(), Semaphore(0)
    clock = SimpleNamespace(
        monotonic=itertools.count(0, 0.4).__next__,
        sleep=lambda _: pauses.put(True) or goes_on.acquire(timeout=PATIENCE),
    )
    monkeypatch.setattr(unique_values, "PATIENCE", 1)
    first = job.enqueue(1)
    monkeypatch.setattr(unique_values, "time", clock)
    with ThreadPoolExecutor(1) as pool:
        for turn in range(5):
            with transaction.atomic():
                Operation.objects.filter(pk=first.id).update(priority=0)
                if turn:
                    goes_on.release()
                else:
                    caller = pool.submit(elsewhere, lambda: job.enqueue(1))
                    caller.add_done_callback(lambda _: pauses.put(False))
                if not pauses.get(timeout=PATIENCE):
                    break
        goes_on.release()
        assert caller.result().id == first.id


@pytest.mark.parametrize("block", [transaction.atomic, non_transactional.without_waiting])
@pytest.mark.parametrize(("lock_timeout", "seconds"), [("0", 1), ("500ms", 0.5)])
def test_only_the_projects_lock_timeout_shortens_the_wait(
    monkeypatch, block, lock_timeout, seconds
):
    job, pauses = declare(debounce=60), []
    monkeypatch.setattr(unique_values, "PATIENCE", 1)
    monkeypatch.setattr(unique_values, "time", Mock(monotonic=lambda: 0, sleep=pauses.append))

    def request():
        sql(f"SET lock_timeout = '{lock_timeout}'")
        with block():
            return job.enqueue(1)

    with transaction.atomic():
        assert job.enqueue(1).id != elsewhere(request).id
    assert 0.75 * seconds < sum(pauses) <= seconds
