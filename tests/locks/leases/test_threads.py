"""Threads that share one lease object, and the connections of their process."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connections

from locks import Lease, LeaseHeld, LeaseLost, release
from locks.leases.backends.valkey import backend
from locks.leases.fence_blocks import next_block
from locks.leases.renewal_thread import RenewalThread
from locks.shared_pool import CONNECTIONS
from tests.lab.threads import together
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def other(store):
    """Calls a function in a second thread."""
    with ThreadPoolExecutor(1) as thread:
        yield lambda function: thread.submit(function).result()
        thread.submit(connections.close_all).result()


def is_taken():
    return not Lease("a", ttl=60).acquire()


def test_a_refused_block_leaves_the_lease_to_its_holder(other):
    with Lease("a", ttl=60) as lease:
        with pytest.raises(LeaseHeld):
            other(lease.__enter__)
        assert not other(lease.release)
        with pytest.raises(LeaseHeld):
            lease.__enter__()
        assert lease.held
        assert is_taken()
    assert not is_taken()


@pytest.mark.parametrize("owner", [None, "named"])
@pytest.mark.parametrize("lost", [True, False])
def test_a_late_release_leaves_the_lease_to_its_next_holder(other, owner, lost):
    lease = Lease("a", ttl=60, owner=owner, fenced=True)
    assert lease.acquire()
    if lost:
        release("a", lease.owner)
        with pytest.raises(LeaseLost):
            lease.renew()
    else:
        assert lease.release()
    assert other(lease.acquire)
    assert not lease.held
    assert lease.fence < other(lambda: lease.fence)
    assert not lease.release()
    assert is_taken()
    assert other(lease.release)


def test_a_thread_may_renew_and_release_for_the_holder(other):
    lease = Lease("a", ttl=60)
    assert lease.acquire()
    other(lease.renew)
    assert other(lease.release)
    assert not is_taken()


def test_renewal_survives_a_callback_that_exits():
    calls = []

    def renew(items):
        calls.append(items)
        if len(calls) == 1:
            raise SystemExit
        return [(item, None) for item in items]

    RenewalThread(renew, at_end=lambda: None).add("a", 0)
    wait_until(lambda: calls == [["a"], ["a"]])


def test_a_dead_renewal_thread_is_replaced(monkeypatch):
    deaths, renewed = [], []
    monkeypatch.setattr(threading, "excepthook", deaths.append)

    def renew(items):
        renewed.extend(items)
        return [(item, None) for item in items] if deaths else None

    renewer = RenewalThread(renew, at_end=lambda: None)
    renewer.add("a", 0)
    wait_until(lambda: deaths and not deaths[0].thread.is_alive())
    renewer.add("b", 0)
    wait_until(lambda: renewed == ["a", "a", "b"])


def test_one_thread_fetches_fences_for_all(fences, locks, monkeypatch):
    """Each fetch opens a database connection."""
    blocks = []
    monkeypatch.setattr(backend, "next_block", lambda: blocks.append(1) or next_block())

    def take(number):
        with Lease(f"key-{number}", ttl=60) as lease:
            return lease.fence

    assert len(set(together(40, take))) == 40
    assert len(blocks) == 1


def test_waiters_leave_a_connection_for_the_holder(fences, locks, monkeypatch):
    waiters = CONNECTIONS + 5
    monkeypatch.setattr(backend._limits, "waiting", threading.Semaphore(CONNECTIONS))

    def take(_):
        with Lease("a", ttl=60, wait=120):
            pass

    with ThreadPoolExecutor(1) as thread, locks.client() as observer:
        with Lease("a", ttl=60) as lease:
            done = thread.submit(together, waiters, take)
            wait_until(lambda: observer.zcard(backend.keys.waiting("a")) == waiters)
            wait_until(lambda: observer.info()["blocked_clients"] >= CONNECTIONS)
            lease.renew()
            assert observer.info()["blocked_clients"] <= CONNECTIONS
        done.result()
