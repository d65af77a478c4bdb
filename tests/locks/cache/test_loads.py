"""Loads that fail or are slow, and too many loads at the same time."""

import time
import uuid
from concurrent.futures import Future
from functools import partial
from typing import Any

import pytest
from django.db import transaction
from pytest_django import Settings

from locks.cache import CacheEntry, Overloaded
from locks.cache.metrics import shared_totals
from tests.lab.plugin import lab
from tests.lab.proxy import Proxy
from tests.lab.services import ValkeyServer
from tests.lab.waiting import PATIENCE, wait_until
from tests.locks.cache.cached_counter import CachedCounter, in_thread, let_it_expire

pytestmark = pytest.mark.slow


class Broken(Exception):
    pass


def past_its_ttl(cached: CachedCounter) -> None:
    """Cache the value and let it expire, so that it may only be served stale."""
    key = f"sekali:1:{cached.entry.key(name='a')}"
    with lab().cache.client() as client:
        # On a busy machine a call to the cache may time out, and then nothing is stored.
        wait_until(lambda: cached.get() and client.exists(key))
        let_it_expire(client, key)


@pytest.fixture
def lenient(source: None, wire: Proxy) -> CachedCounter:
    """Its entry may serve expired values."""
    cached = CachedCounter(stale=60, jitter=0)
    cached.put(value=1)
    return cached


def test_if_a_load_fails_the_expired_value_is_served(lenient: CachedCounter) -> None:
    """It does not become fresh again."""
    past_its_ttl(lenient)
    lenient.put(value=2)
    lenient.error = Broken()
    assert [lenient.get() for _ in range(3)] == [1, 1, 1]
    lenient.error = None
    assert lenient.get() == 2


def test_some_errors_are_raised_although_there_is_an_expired_value(lenient: CachedCounter) -> None:
    """For example a time limit of the task that reads."""

    class TimeLimit(Exception):
        pass

    past_its_ttl(lenient)
    lenient.error = TimeLimit()
    before = CacheEntry.never_hides
    CacheEntry.never_hides = (*before, TimeLimit)
    try:
        with pytest.raises(TimeLimit):
            lenient.get()
    finally:
        CacheEntry.never_hides = before


def test_without_an_expired_value_the_reader_gets_the_error(
    cached: CachedCounter, cache_server
) -> None:
    """The next reader loads at once."""
    cached.error = Broken()
    for _ in range(3):
        with pytest.raises(Broken):
            cached.get()
        with cache_server.client() as client:
            assert client.keys("*!fill") == []
    cached.error = None
    cached.put()
    assert cached.get() == 1


def test_while_one_reader_loads_the_others_get_the_expired_value(lenient: CachedCounter) -> None:
    past_its_ttl(lenient)
    lenient.put(value=2)
    late = lenient.held_up()
    assert [lenient.get() for _ in range(3)] == [1, 1, 1]
    lenient.gate.set()
    assert late.result(PATIENCE) == 2
    assert len(lenient.loads) == 2


def test_an_invalidation_deletes_the_expired_value_too(lenient: CachedCounter) -> None:
    """Together with the token."""
    past_its_ttl(lenient)
    late = lenient.held_up()
    lenient.count_up()
    lenient.gate.set()
    assert lenient.get() == 2
    assert late.result(PATIENCE) in (1, 2)
    assert lenient.get() == 2


def test_the_value_of_a_load_slower_than_the_ttl_is_not_stored(
    source: None, wire: Proxy, cache_server: ValkeyServer
) -> None:
    """It would be older than the TTL allows."""
    cached = CachedCounter(ttl=0.1, jitter=0)
    cached.put()
    late = cached.held_up()
    time.sleep(0.15)
    cached.gate.set()
    assert late.result(PATIENCE) == 1
    with cache_server.client() as client:
        assert client.keys("*cached*@1:*") == []


def test_the_value_of_a_load_slower_than_its_lease_is_not_stored(source: None, wire: Proxy) -> None:
    """Another reader loads meanwhile."""
    cached = CachedCounter(lease=60)
    cached.put(value=1)
    late = cached.held_up()
    with lab().cache.client() as client:
        (token,) = client.keys("*!fill")
        assert 0 < client.ttl(token) <= 60
        client.pexpire(token, 0)
    cached.put(value=2)
    cached.gate.set()
    assert late.result(PATIENCE) == 1
    assert cached.get() == 2
    assert cached.get() == 2
    assert len(cached.loads) == 2


def test_a_reader_waits_for_the_load_of_another_reader(source, wire) -> None:
    cached = CachedCounter(lease=60, wait=30)
    cached.put()
    late = cached.held_up()
    waiting = in_thread(cached.get)
    time.sleep(0.05)
    assert not waiting.done()
    cached.gate.set()
    assert (late.result(PATIENCE), waiting.result(PATIENCE)) == (1, 1)
    assert cached.loads == ["a"]


def test_a_waiting_reader_does_not_get_a_rejected_value(cached: CachedCounter) -> None:
    """Waiting readers share a value only if it was stored."""
    cached.put(value=1)
    late = cached.held_up()
    waiting = in_thread(cached.get)
    cached.count_up()
    after = in_thread(cached.get)
    cached.gate.set()
    assert late.result(PATIENCE) == 1
    assert waiting.result(PATIENCE) in (1, 2)
    assert after.result(PATIENCE) == 2


def test_too_many_loads_are_refused_after_a_bounded_time(
    cached: CachedCounter, settings: Settings
) -> None:
    """This protects the database."""
    settings.SEKALI_CACHE_LOADS = 2
    settings.SEKALI_CACHE_LOAD_WAIT = 0.2
    for name in ("a", "b", "c"):
        cached.put(name)
    held: list[Future[Any]] = [cached.held_up(partial(cached.get, name)) for name in "ab"]
    with pytest.raises(Overloaded):
        cached.get("c")
    cached.gate.set()
    assert [future.result(PATIENCE) for future in held] == [1, 1]
    assert cached.get("c") == 1


def test_a_reader_with_an_expired_value_is_not_refused(
    lenient: CachedCounter, settings: Settings
) -> None:
    past_its_ttl(lenient)
    settings.SEKALI_CACHE_LOADS = 1
    settings.SEKALI_CACHE_LOAD_WAIT = 0.05
    busy = CachedCounter()
    held = busy.held_up()
    assert lenient.get() == 1
    busy.gate.set()
    held.result(PATIENCE)


def test_a_load_may_read_another_entry(source: None, wire: Proxy, settings: Settings) -> None:
    """The inner load does not wait for the slot that its thread holds."""
    settings.SEKALI_CACHE_LOADS = 1
    inner = CachedCounter()
    inner.put(value=3)

    def load(name: str) -> int:
        return 10 * (inner.get(name) or 0)

    outer: CacheEntry[int] = CacheEntry(
        "nesting", key="{name}", load=load, ttl=9, tolerates=9, source="another entry"
    )
    assert outer.get(name="a") == 30


def test_a_load_reads_other_entries_from_their_source(source: None, wire: Proxy) -> None:
    """Otherwise the ages of both values would add up."""
    inner = CachedCounter(stale=60)
    inner.put(value=1)
    assert inner.get() == 1

    def load(name: str) -> list[int | None]:
        return [inner.get(name), *inner.entry.get_many([{"name": name}])]

    outer: CacheEntry[list[int | None]] = CacheEntry(
        "nesting-new", key="{name}", load=load, ttl=9, tolerates=9, source="another entry"
    )
    inner.put(value=2)
    assert outer.get(name="a") == [2, 2]
    assert inner.get() == 1, "nobody has invalidated it"


@pytest.mark.parametrize("commits", [True, False])
def test_a_load_that_invalidates_its_own_key_is_not_stored(
    source: None, wire: Proxy, commits: bool
) -> None:
    """The reader gets the value, and the counters show the rejection."""

    def load(name: str) -> int:
        if commits:
            with transaction.atomic():
                selfish.invalidate(name=name)
        else:
            selfish.invalidate(name=name)
        return 7

    selfish: CacheEntry[int] = CacheEntry(
        f"selfish-{commits}".lower(), key="{name}", load=load, ttl=9, tolerates=9, source="itself"
    )
    assert [selfish.get(name="a") for _ in range(3)] == [7, 7, 7]
    counted = shared_totals()[selfish.name]
    assert counted["rejected"] == counted["load"] == 3


@pytest.mark.parametrize(
    "value", [None, False, 0, 0.0, "", [], {}, "5", 5, 10**40, "é\ud800", "\0"]
)
def test_a_value_is_the_same_whether_it_was_cached_or_not(
    source: None, wire: Proxy, value: Any
) -> None:
    """Also an empty one."""
    loads = []

    def load(name: str) -> Any:
        loads.append(name)
        return value

    entry: CacheEntry[Any] = CacheEntry(
        f"values-{uuid.uuid4().hex}",
        key="{name}",
        load=load,
        ttl=9,
        negative=9,
        tolerates=9,
        source="x",
    )
    values = [entry.get(name="a"), entry.get(name="a"), *entry.get_many([{"name": "a"}])]
    assert values == [value] * 3
    assert {type(one) for one in values} == {type(value)}
    assert loads == ["a"]


def test_without_a_cache_the_slots_of_the_process_limit_its_loads(
    cached: CachedCounter, wire: Proxy, settings: Settings
) -> None:
    """This needs no server."""
    settings.SEKALI_CACHE_LOADS = 3
    settings.SEKALI_CACHE_REST = 60
    cached.put()
    wire.black_hole()
    assert cached.get() == 1
    cached.gate.clear()
    cached.loads.clear()
    readers = [in_thread(cached.get) for _ in range(12)]
    wait_until(lambda: len(cached.loads) == 3)
    time.sleep(0.1)
    assert len(cached.loads) == 3
    cached.gate.set()
    assert [reader.result(PATIENCE) for reader in readers] == [1] * 12
