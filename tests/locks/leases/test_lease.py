"""What a lease guarantees, with each backend."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from django.db import connections

from locks import Lease, LeaseError, LeaseHeld, LeaseLost, release
from locks.leases.backends import selection
from locks.leases.backends.memory import MemoryBackend
from locks.leases.backends.postgres import PostgresBackend
from locks.leases.metrics import totals
from tests.lab.waiting import PATIENCE, poll, wait_until
from tests.locks.cache.cached_counter import in_thread

pytestmark = pytest.mark.slow


@pytest.fixture(params=["valkey", "postgres", "memory"])
def store(request, fences, locks, settings, monkeypatch):
    """These tests use one process, so they also apply to ``memory://``."""
    if request.param == "memory":
        settings.SEKALI_LOCKS_URL = "memory://"
        monkeypatch.setattr(selection, "_IN_MEMORY", MemoryBackend())
    else:
        settings.SEKALI_LOCKS_BACKEND = request.param
    return request.param


@pytest.mark.parametrize("ttl", [0, -1, 0.0005, 90_000, float("nan"), float("inf")])
def test_an_invalid_ttl_is_refused(ttl: float) -> None:
    with pytest.raises(ValueError, match="TTL"):
        Lease("a", ttl=ttl)


def test_an_empty_key_is_refused() -> None:
    with pytest.raises(ValueError, match="key"):
        Lease("", ttl=1)


@pytest.mark.parametrize("wait", [-1, float("inf"), float("nan")])
def test_an_endless_wait_is_refused(wait: float) -> None:
    with pytest.raises(ValueError, match="wait"):
        Lease("a", ttl=1, wait=wait)


@pytest.mark.quick
def test_times_may_be_timedeltas():
    lease = Lease("a", ttl=timedelta(minutes=1), wait=timedelta(seconds=2))
    assert (lease.ttl, lease.wait) == (60, 2)


@pytest.mark.quick
def test_a_lease_has_only_one_holder(store: str) -> None:
    first, second = Lease("a", ttl=60), Lease("a", ttl=60)
    assert first.acquire()
    assert not second.acquire()
    assert first.release()
    assert second.acquire()
    assert second.fence > first.fence


def test_leases_on_different_keys_are_independent(store: str) -> None:
    assert Lease("a", ttl=60).acquire()
    assert Lease("b", ttl=60).acquire()


def test_a_holder_cannot_acquire_twice(store: str) -> None:
    lease = Lease("a", ttl=60)
    lease.acquire()
    with pytest.raises(LeaseError, match="already"):
        lease.acquire()


@pytest.mark.quick
def test_a_lease_ends_by_itself(store, pass_time):
    lease, successor = Lease("a", ttl=600), Lease("a", ttl=600)
    assert lease.acquire()
    assert 0 < lease.remaining() < 600
    assert not successor.acquire()
    pass_time(600)
    assert successor.acquire()
    assert lease.lost
    assert lease.remaining() == 0
    assert totals()["lost_expired"] == 1


def test_the_holder_notices_the_end_before_another_owner_can_acquire(store):
    lease = Lease("a", ttl=2)
    lease.acquire()
    while not Lease("a", ttl=60).acquire():
        time.sleep(0.001)
    assert lease.lost


def test_a_renewal_starts_the_ttl_again_and_does_not_add_to_it(store: str) -> None:
    lease = Lease("a", ttl=60)
    lease.acquire()
    for _ in range(10):
        lease.renew()
    assert lease.remaining() <= 60
    (seen,) = lease._backend.held()
    assert seen.remaining <= 60


@pytest.mark.quick
def test_renewals_keep_a_lease_for_longer_than_its_ttl(store, pass_time):
    lease = Lease("a", ttl=600)
    lease.acquire()
    for _ in range(3):
        pass_time(400)
        lease.renew()
        assert not Lease("a", ttl=60).acquire()
    assert not lease.lost


def test_an_expired_lease_cannot_be_renewed_although_it_is_free(store: str, pass_time) -> None:
    lease = Lease("a", ttl=600)
    lease.acquire()
    pass_time(600)
    assert lease.lost
    with pytest.raises(LeaseLost, match="ran out"):
        lease.renew()
    assert Lease("a", ttl=60, wait=1).acquire()


def test_a_lost_lease_stays_lost(store: str, pass_time) -> None:
    lease = Lease("a", ttl=600)
    lease.acquire()
    pass_time(600)
    assert lease.lost
    with pytest.raises(LeaseLost):
        lease.check()
    assert not lease.release()
    assert not lease.held


@pytest.mark.req("D5")
def test_a_lease_that_was_taken_away_is_lost_at_the_next_renewal(store: str) -> None:
    lost: list[Lease] = []
    lease = Lease("a", ttl=60, owner="me", on_lost=lost.append)
    lease.acquire()
    assert release("a", "me")
    other = Lease("a", ttl=60)
    assert other.acquire()
    with pytest.raises(LeaseLost, match="another owner"):
        lease.renew()
    assert lease.lost
    assert lost == [lease]
    assert not lease.release()
    other.renew()
    counted = totals()
    assert counted["lost_taken"] == 1
    assert counted["release_mismatched"] == 1


@pytest.mark.quick
@pytest.mark.req("D1")
def test_only_the_owner_can_release_a_lease(store: str) -> None:
    lease = Lease("a", ttl=60, owner="operation-1:7")
    lease.acquire()
    assert lease.owner == "operation-1:7"
    assert not release("a", "operation-1:6")
    assert not Lease("a", ttl=60).acquire()
    assert release("a", "operation-1:7")
    assert not release("a", "operation-1:7")
    assert Lease("a", ttl=60).acquire()


def test_releasing_twice_is_allowed(store: str) -> None:
    lease = Lease("a", ttl=60)
    assert not lease.release()
    lease.acquire()
    assert lease.release()
    assert not lease.release()
    assert not lease.lost
    assert lease.acquire()


def test_each_acquire_has_a_new_owner_unless_the_caller_names_one(store: str) -> None:
    lease, named = Lease("a", ttl=60), Lease("b", ttl=60, owner="me")
    lease.acquire()
    first = lease.owner
    lease.release()
    lease.acquire()
    assert lease.owner != first
    named.acquire()
    named.release()
    named.acquire()
    assert named.owner == "me"


def test_a_lease_with_a_named_owner_has_no_fence(store: str) -> None:
    lease = Lease("a", ttl=60, owner="me")
    lease.acquire()
    assert lease.fence == 0
    fenced = Lease("b", ttl=60, owner="me", fenced=True)
    fenced.acquire()
    assert fenced.fence > 0


@pytest.mark.quick
def test_a_waiter_gets_the_lease_when_it_is_released(store, locks, monkeypatch):
    # Postgres has no list of waiters that the test could look at.
    backend = MemoryBackend if store == "memory" else PostgresBackend
    has_waited, wait = threading.Event(), backend.wait

    def wait_visibly(*arguments):
        has_waited.set()
        wait(*arguments)

    monkeypatch.setattr(backend, "wait", wait_visibly)
    Lease("a", ttl=600, owner="holder").acquire()
    waiter = in_thread(Lease("a", ttl=600, wait=60).acquire)
    if store == "valkey":
        with locks.client() as client:
            wait_until(lambda: client.info("clients")["blocked_clients"])
    else:
        assert has_waited.wait(PATIENCE)
    time.sleep(0.1)
    release("a", "holder")
    assert waiter.result()
    counted = totals()
    assert counted["waited"] == 1
    assert counted["waited_ms"] >= 100


@pytest.mark.quick
def test_a_wait_has_a_limit(store: str) -> None:
    assert Lease("a", ttl=30).acquire()
    assert not Lease("a", ttl=30, wait=0.3).acquire()


def test_two_threads_are_one_holder(store: str) -> None:
    """Operations renew their leases from another thread."""
    lease = Lease("a", ttl=60, owner="me")
    lease.acquire()

    def renew_often() -> None:
        try:
            for _ in range(25):
                lease.renew()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(4) as threads:
        for renewal in [threads.submit(renew_often) for _ in range(4)]:
            renewal.result()
    assert lease.release()


@pytest.mark.quick
def test_a_with_block_runs_only_while_the_lease_is_held(store: str) -> None:
    with Lease("a", ttl=60) as lease:
        assert lease.held
        with pytest.raises(LeaseHeld), Lease("a", ttl=60):
            pytest.fail("two in the same place")
    assert not lease.held
    with Lease("a", ttl=60):
        pass


def test_a_with_block_keeps_the_lease_for_longer_than_its_ttl(store):
    with Lease("a", ttl=4) as lease:
        assert not poll(Lease("a", ttl=60).acquire, 4.5)
        assert not lease.lost


@pytest.mark.quick
def test_a_with_block_fails_if_its_lease_ended_before(store: str) -> None:
    with pytest.raises(LeaseLost), Lease("a", ttl=60, owner="me"):
        assert release("a", "me")


def test_a_lost_lease_does_not_hide_an_error_of_the_with_block(store: str) -> None:

    def lose_it_and_fail() -> None:
        with Lease("a", ttl=60, owner="me"):
            assert release("a", "me")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        lose_it_and_fail()


def test_a_with_block_may_release_early(store: str) -> None:
    with Lease("a", ttl=60) as lease:
        assert lease.release()


def test_an_error_in_on_lost_does_no_harm(store: str, pass_time) -> None:

    def fail(_lease: Lease) -> None:
        raise RuntimeError("listener")

    lease = Lease("a", ttl=600, on_lost=fail)
    lease.acquire()
    pass_time(600)
    assert lease.lost
