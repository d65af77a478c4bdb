"""When a reader waits for another's load, and when it stops."""

import threading
from contextlib import contextmanager

import pytest
from django.db import transaction

from locks import Lease
from locks.cache import budget, load_limits, load_renewal, waiting
from locks.cache.server import CacheServer
from tests.lab.scripted.models import Counter
from tests.lab.waiting import PATIENCE, wait_until
from tests.locks.cache.cached_counter import CachedCounter, Failure, in_thread
from tests.locks.cache.cached_function import declare, elsewhere, waiting_readers

pytestmark = pytest.mark.slow


@pytest.fixture
def quick_renewals(monkeypatch):
    monkeypatch.setattr(load_renewal, "INTERVAL", 0.02)


@pytest.mark.parametrize("raises", [pytest.param(False, marks=pytest.mark.quick), True])
def test_readers_take_no_turns_after_a_load_that_stores_nothing(
    counter, raises, monkeypatch, settings
):
    monkeypatch.delenv("CACHE_LOAD_WAIT")  # the lab's own limit
    settings.SEKALI_CACHE_LOAD_WAIT = None
    all_at_once = threading.Barrier(3)

    def load(name: str):
        if counter.gate.is_set():
            all_at_once.wait(PATIENCE)
        elif counter.get.__wrapped__() and raises:
            raise Failure

    empty = CachedCounter(load=load, load_many=None, wait=500, lease=500)
    first = counter.held_up(empty.get)
    others = waiting_readers(empty.get, 3)
    counter.gate.set()
    assert [reader.result(PATIENCE) for reader in others] == [None] * 3
    assert isinstance(first.exception(PATIENCE), Failure) == raises


def test_a_failed_load_overloads_no_reader_under_the_projects_own_limit(
    counter, settings, monkeypatch
):
    monkeypatch.setattr(load_limits, "SHARED_SLOTS", 1)
    settings.SEKALI_CACHE_LOAD_WAIT = 0.01
    loads = []

    def load(name: str):
        loads.append(counter.get.__wrapped__())
        if len(loads) == 1:
            raise Failure
        threading.Event().wait(0.3)  # longer than a reader waits for a slot
        return 7

    slow = CachedCounter(load=load, load_many=None, wait=500, lease=500)
    first = counter.held_up(slow.get)
    others = waiting_readers(slow.get, 4)
    counter.gate.set()
    assert [reader.result(PATIENCE) for reader in others] == [7] * 4
    assert (type(first.exception(PATIENCE)), len(loads)) == (Failure, 2)


def test_readers_wait_on_after_an_invalidated_load(counter):
    readers = [counter.held_up(), *waiting_readers(counter.get, 4)]
    counter.put(value=2)
    counter.get.invalidate()
    counter.gate.set()
    assert [reader.result(PATIENCE) for reader in readers] == [1, 2, 2, 2, 2]
    assert len(counter.loads) == 2


def test_a_slow_load_keeps_its_token_and_what_must_outlive_it(
    counter, cache_server, quick_renewals
):
    readers = [counter.held_up(), *waiting_readers(counter.get, 3)]
    with cache_server.client() as client:
        keys = [*client.keys("*!fill"), *client.keys("*@1"), *client.keys("*!revisions")]
        assert [client.expire(key, 300) for key in keys] == [True] * 3
        wait_until(lambda: min(map(client.ttl, keys)) > 300)
    counter.gate.set()
    assert ([reader.result(PATIENCE) for reader in readers], counter.loads) == ([1] * 4, ["a"])


def test_nobody_waits_for_a_load_that_hangs(counter, quick_renewals, monkeypatch):
    monkeypatch.setattr(load_renewal, "AWAITED", 0)
    readers = [counter.held_up(), counter.held_up()]
    counter.gate.set()
    assert [reader.result(PATIENCE) for reader in readers] == [1, 1]


def test_polling_spends_none_of_a_requests_budget(counter, monkeypatch):
    left, pause = [], waiting.Wait.pause
    monkeypatch.setattr(
        waiting.Wait, "pause", lambda *args: left.append(budget._left.get()) or pause(*args)
    )
    readers = [counter.held_up(), in_thread(budget.one_request()(counter.get))]
    wait_until(lambda: len(left) > 3)
    counter.gate.set()
    assert [reader.result(PATIENCE) for reader in readers] == [1, 1]
    assert len(set(left)) == 1


@contextmanager
def row_lock():
    with transaction.atomic():
        Counter.objects.select_for_update().get()
        yield


def lease():
    return Lease("report", ttl=500, wait=PATIENCE, reentrant=True)


@pytest.mark.parametrize("lock", [row_lock, lease])
def test_a_reader_does_not_wait_for_a_loader_that_needs_its_lock(counter, locks, lock):
    began = threading.Event()

    @declare
    def report():
        began.set()
        with lock():
            return threading.get_ident()

    with lock():
        first = in_thread(report)
        assert began.wait(PATIENCE)
        assert report() == threading.get_ident()
        assert not first.done()
    assert first.result(PATIENCE) == report()


def test_a_loader_that_reads_its_own_value_does_not_wait_for_itself(counter):
    @declare
    def options():
        _, is_new = Counter.objects.get_or_create(name="options", defaults={"value": 1})
        return options() if is_new else "found"

    assert elsewhere(options) == "found"


@pytest.mark.parametrize("is_function", [True, False])
@pytest.mark.parametrize(("most", "expected"), [(waiting._MOST_LOADS, 4), (100, 9)])
def test_a_reader_waits_for_three_invalidated_loads_at_most(
    counter, monkeypatch, settings, is_function, most, expected
):
    monkeypatch.delenv("CACHE_LOAD_WAIT")  # the lab's own limit
    settings.SEKALI_CACHE_LOAD_WAIT = None
    begin_loads, rivals = CacheServer.begin_loads, []

    def behind_a_rival(server, keys, token, *args, **kwargs):
        server.delete(keys)
        if len(rivals) < 9:
            rivals.append(begin_loads(server, keys, f"{len(rivals)}", *args, **kwargs))
        return begin_loads(server, keys, token, *args, **kwargs)

    monkeypatch.setattr(CacheServer, "begin_loads", behind_a_rival)
    monkeypatch.setattr(waiting, "_MOST_LOADS", most)
    reader = counter if is_function else CachedCounter(wait=500)
    assert (reader.get(), len(rivals)) == (1, expected)
