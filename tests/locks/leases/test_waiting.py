"""Waiting for a lease."""

import signal
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
import redis

from locks import Lease, release
from locks.leases.backends.valkey.backend import ValkeyBackend
from tests.lab.services import ValkeyServer
from tests.lab.waiting import poll, wait_until
from tests.locks.leases.holder_process import HolderProcess


def calls(client: redis.Redis, *commands: str) -> dict[str, int]:
    stats = client.info("commandstats")
    return {name: stats.get(f"cmdstat_{name}", {}).get("calls", 0) for name in commands}


def waiting(client: redis.Redis, number: int) -> Callable[[], bool]:
    """Whether this number of clients is blocked in a call to the server."""
    return lambda: client.info("clients")["blocked_clients"] == number


@pytest.mark.slow
def test_a_hundred_waiters_send_few_commands(locks: ValkeyServer) -> None:
    """The lock of redis-py would send a thousand SETs per second here."""
    together: list[int] = []
    inside: set[int] = set()

    def wait_and_work(number: int) -> None:
        lease = Lease("a", ttl=600, owner=f"waiter-{number}", wait=60)
        assert lease.acquire()
        inside.add(number)
        together.append(len(inside))
        inside.remove(number)
        lease.release()

    assert Lease("a", ttl=600, owner="holder").acquire()
    with locks.client() as client, ThreadPoolExecutor(100) as threads:
        waiters = [threads.submit(wait_and_work, number) for number in range(100)]
        wait_until(waiting(client, 100))
        client.config_resetstat()
        time.sleep(0.5)
        idle = calls(client, "evalsha", "blpop")
        release("a", "holder")
        for waiter in waiters:
            waiter.result(timeout=120)
        busy = calls(client, "evalsha", "blpop", "lpush")
    assert idle == {"evalsha": 0, "blpop": 0}
    assert together == [1] * 100
    # Each acquires and releases once. A few must wait again, because another was faster.
    assert busy["evalsha"] <= 1 + 3 * 100
    assert busy["lpush"] <= 101


def test_a_release_wakes_up_one_of_many_waiters(locks: ValkeyServer) -> None:
    assert Lease("a", ttl=600, owner="holder").acquire()
    acquired: list[Lease] = []

    def wait(number: int) -> None:
        lease = Lease("a", ttl=600, owner=f"waiter-{number}", wait=60)
        if lease.acquire():
            acquired.append(lease)

    with locks.client() as client, ThreadPoolExecutor(20) as threads:
        waiters = [threads.submit(wait, number) for number in range(20)]
        wait_until(waiting(client, 20))
        client.config_resetstat()
        release("a", "holder")
        wait_until(lambda: acquired)
        wait_until(waiting(client, 19))
        assert calls(client, "evalsha") == {"evalsha": 2}
        for number in range(20):
            wait_until(lambda number=number: len(acquired) == number + 1, every=0.002)
            acquired[number].release()
        for waiter in waiters:
            waiter.result(timeout=120)


def test_waiters_that_give_up_leave_no_keys(locks: ValkeyServer) -> None:
    holder = Lease("a", ttl=600, owner="holder")
    holder.acquire()
    with ThreadPoolExecutor(10) as threads:
        waits: list[Future[bool]] = [
            threads.submit(Lease("a", ttl=600, owner=f"w{number}", wait=0.2).acquire)
            for number in range(10)
        ]
        assert not any(wait.result() for wait in waits)
    holder.release()
    with locks.client() as client:
        assert client.keys("locks:w*") == []


@pytest.mark.slow
def test_when_the_holder_dies_the_waiters_try_one_after_the_other(
    locks: ValkeyServer, holder: Callable[[], HolderProcess]
) -> None:
    process = holder()
    process.ask("acquire", key="a", ttl=2)
    process.kill()

    def wait(number: int) -> None:
        lease = Lease("a", ttl=600, owner=f"waiter-{number}", wait=60)
        assert lease.acquire()
        lease.release()

    with locks.client() as client, ThreadPoolExecutor(50) as threads:
        client.config_resetstat()
        for waiter in [threads.submit(wait, number) for number in range(50)]:
            waiter.result(timeout=120)
        assert calls(client, "evalsha")["evalsha"] <= 50 * 4


@pytest.mark.slow
def test_a_killed_waiter_delays_the_others_by_one_ttl_at_most(
    locks: ValkeyServer, holder: Callable[[], HolderProcess]
) -> None:
    """The waiter that a release has woken up may be dead or paused."""
    dead, stopped = holder(), holder()
    for process in (dead, stopped):
        process.ask("lost")  # they take long to start, and the short lease must not span that
    with (
        Lease("a", ttl=3, owner="holder") as lease,
        locks.client() as client,
        ThreadPoolExecutor(1) as threads,
    ):
        dead.tell("acquire", key="a", ttl=600, wait=60)
        wait_until(waiting(client, 1))
        stopped.tell("acquire", key="a", ttl=600, wait=60)
        wait_until(waiting(client, 2))
        dead.kill()
        stopped.stop()
        later = threads.submit(Lease("a", ttl=600, owner="me", wait=60).acquire)
        wait_until(lambda: client.zcard("locks:waiting:a") == 3)
        lease.release()
        assert later.result(60)


@pytest.mark.slow
def test_a_waiter_goes_on_waiting_when_the_lease_is_renewed(locks: ValkeyServer) -> None:
    """It tries again when the lease would have ended without the renewal."""
    lease = Lease("a", ttl=600, owner="holder")
    lease.acquire()
    with locks.client() as client, ThreadPoolExecutor(1) as threads:
        client.pexpire("locks:lease:a", 3000)
        later = threads.submit(Lease("a", ttl=600, owner="me", wait=60).acquire)
        wait_until(waiting(client, 1))
        lease.renew()
        assert not poll(later.done, 3.5)
        lease.release()
        assert later.result(60)


class TimeLimit(Exception):
    pass


def test_an_interrupted_waiter_is_removed_from_the_list(locks: ValkeyServer, monkeypatch) -> None:
    """A soft time limit interrupts the wait."""
    Lease("a", ttl=600, owner="holder").acquire()

    def strike(*_: object) -> None:
        raise TimeLimit

    def wait_with_a_limit(*arguments, wait=ValkeyBackend.wait):
        """If the limit began earlier, it could interrupt the first try instead."""
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        wait(*arguments)

    monkeypatch.setattr(ValkeyBackend, "wait", wait_with_a_limit)
    before = signal.signal(signal.SIGALRM, strike)
    try:
        with pytest.raises(TimeLimit):
            Lease("a", ttl=600, owner="me", wait=60).acquire()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    with locks.client() as client:
        assert client.zcard("locks:waiting:a") == 0
