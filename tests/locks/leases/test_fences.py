"""Fences always grow, whatever happens to the lease server."""

import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.utils import ConnectionHandler
from pytest_django import Settings

from locks import Lease, LeaseUnavailable, fenced_update
from locks.leases.backends.interface import Claim
from locks.leases.backends.selection import backend_for
from locks.leases.backends.valkey.backend import ValkeyBackend
from locks.leases.fence_blocks import next_block
from locks.leases.metrics import totals
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.proxy import Proxy
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.locks.leases.fenced_counter import FencedCounter, new_counter

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fences")]

SpareServers = Callable[..., ValkeyServer]


def take(number: int = 1) -> list[int]:
    """The fences of several leases, one after the other."""
    taken = []
    for _ in range(number):
        lease = Lease("a", ttl=5)
        assert lease.acquire()
        taken.append(lease.fence)
        lease.release()
    return taken


def grows(fences: list[int]) -> bool:
    return all(earlier < later for earlier, later in itertools.pairwise(fences))


def test_fences_grow_from_one_block_to_the_next(locks: ValkeyServer) -> None:
    fences = take(3)
    with locks.client() as client:
        client.hset("locks:fence", "next", client.hget("locks:fence", "last"))
    fences += take(4)
    assert grows(fences)


def test_fences_grow_after_a_flush(locks: ValkeyServer) -> None:
    fences = take(2)
    for _ in range(3):
        locks.flush()
        fences += take(2)
    assert grows(fences)


def test_fences_grow_after_a_restart_without_data(spare: SpareServers, settings: Settings) -> None:
    server = spare("forgetful")
    settings.SEKALI_LOCKS_URL = server.url
    fences = take(2)
    server.restart()
    with server.client() as client:
        assert not client.exists("locks:fence")
    fences += take(2)
    assert grows(fences)


def test_fences_grow_after_a_restart_with_an_old_snapshot(
    spare: SpareServers, settings: Settings
) -> None:
    """The server has an old counter."""
    server = spare("remembering")
    settings.SEKALI_LOCKS_URL = server.url
    fences = take(2)
    with server.client() as client:
        client.save()
    fences += take(5)
    server.kill()
    server.start()
    with server.client() as client:
        assert int(client.hget("locks:fence", "next")) < fences[-1]
    fences += take(2)
    assert grows(fences)


def test_fences_grow_after_a_failover_to_an_empty_replica(
    spare: SpareServers, settings: Settings
) -> None:
    fences = []
    for name in ("primary", "empty"):
        settings.SEKALI_LOCKS_URL = spare(name).url
        fences += take(2)
    assert grows(fences)


@pytest.fixture
def lagging(
    spare: SpareServers, settings: Settings
) -> Iterator[tuple[ValkeyServer, ValkeyServer, list[int]]]:
    """A primary, a promoted replica that missed some fences, and the fences until now."""
    primary, replica = spare("primary"), spare("replica")
    settings.SEKALI_LOCKS_URL = primary.url
    with Proxy(primary.url) as link, replica.client() as client:
        client.replicaof("127.0.0.1", link.port)
        wait_until(lambda: client.info("replication")["master_link_status"] == "up")
        fences = take(2)
        wait_until(lambda: int(client.hget("locks:fence", "next") or 0) > fences[-1])
        wait_until(lambda: not client.exists("locks:lease:a"), message="the release is not there")
        link.black_hole()
        fences += take(5)
        client.replicaof("NO", "ONE")
        assert int(client.hget("locks:fence", "next")) <= fences[-1]
        yield primary, replica, fences


def test_fences_grow_after_a_failover_to_a_lagging_replica(
    lagging: tuple[ValkeyServer, ValkeyServer, list[int]], settings: Settings
) -> None:
    _, replica, fences = lagging
    settings.SEKALI_LOCKS_URL = replica.url
    assert grows(fences + take(2))


def test_fences_grow_when_the_old_primary_returns_with_the_data_of_the_replica(
    lagging: tuple[ValkeyServer, ValkeyServer, list[int]], settings: Settings
) -> None:
    """The run id is that of the block, but the counter is the old one of the replica."""
    primary, replica, fences = lagging
    port = int(replica.url.rpartition(":")[2].partition("/")[0])
    with primary.client() as client:
        client.replicaof("127.0.0.1", port)
        wait_until(lambda: client.info("replication")["master_link_status"] == "up")
        assert int(client.hget("locks:fence", "next")) <= fences[-1]
        client.replicaof("NO", "ONE")
    settings.SEKALI_LOCKS_URL = primary.url
    assert grows(fences + take(2))


def test_fences_grow_after_an_eviction(spare: SpareServers, settings: Settings) -> None:
    """The system check refuses such a server, but fences are safe nevertheless."""
    server = spare("evicting", maxmemory="3mb", maxmemory_policy="allkeys-random")
    settings.SEKALI_LOCKS_URL = server.url
    fences = take(2)
    with server.client() as client:
        for number in range(100_000):
            client.set(f"junk:{number}", "x" * 10_000)
            if number % 20 == 0 and not client.exists("locks:fence"):
                break
        assert not client.exists("locks:fence")
        client.flushdb()
    fences += take(2)
    assert grows(fences)


def test_a_block_fetched_before_a_flush_is_not_used_after_it(locks: ValkeyServer) -> None:
    """A process was paused between the request for a block and its use."""
    backend = ValkeyBackend()
    slow = Claim("slow", "me", 5)
    asked, mark = backend._ask(slow, True, 0, "", [])
    assert asked == b"block"
    first, last = next_block()
    stale = f"{first} {last} {mark.decode()}"
    locks.flush()
    (fence,) = take()
    assert fence > last
    for _ in range(2):
        answer = backend._ask(slow, True, 0, stale, [])
        assert answer[0] == b"block" or int(answer[1]) > fence
        locks.flush()


def test_two_requests_for_a_block_at_the_same_time_use_one_block(locks: ValkeyServer) -> None:
    backend = ValkeyBackend()
    first, second = Claim("first", "me", 5), Claim("second", "me", 5)
    _, mark = backend._ask(first, True, 0, "", [])
    assert backend._ask(second, True, 0, "", []) == [b"block", mark]
    lower, higher = next_block(), next_block()
    answers = [
        backend._ask(claim, True, 0, "{} {} {}".format(*block, mark.decode()), [])
        for claim, block in ((second, higher), (first, lower))
    ]
    assert [int(fence) for _, fence, *_ in answers] == [higher[0], higher[0] + 1]


def test_fences_grow_for_all_owners_during_repeated_flushes(locks: ValkeyServer) -> None:
    """A lease that was requested after another one was granted has the higher fence."""
    grants: list[tuple[float, float, int]] = []
    flushes: list[float] = []
    until = time.monotonic() + 120

    def going_on() -> bool:
        return time.monotonic() < until and (len(grants) < 100 or len(flushes) < 6)

    def take_often(number: int) -> None:
        try:
            while going_on():
                lease = Lease(f"key-{number % 3}", ttl=5)
                began = time.monotonic()
                try:
                    granted = lease.acquire()
                except LeaseUnavailable:
                    continue  # a flush came between each try and its block
                if granted:
                    grants.append((began, time.monotonic(), lease.fence))
                    lease.release()
        finally:
            connections.close_all()

    def flush_often() -> None:
        while going_on():
            time.sleep(random.uniform(0.02, 0.3))
            locks.flush()
            flushes.append(time.monotonic())

    flusher = threading.Thread(target=flush_often)
    flusher.start()
    with ThreadPoolExecutor(6) as threads:
        for taker in [threads.submit(take_often, number) for number in range(6)]:
            taker.result()
    flusher.join()
    assert min(len(grants), len(flushes) * 10) >= 60
    assert len({fence for _, _, fence in grants}) == len(grants)
    for began, _, fence in grants:
        assert all(other < fence for _, ended, other in grants if ended < began)


def test_without_the_database_there_is_no_fence_and_no_lease(
    locks: ValkeyServer, settings: Settings
) -> None:
    connections["default"].close()
    port = settings.DATABASES["default"]["PORT"]
    connections["default"].settings_dict["PORT"] = CLOSED_PORT
    try:
        with pytest.raises(LeaseUnavailable, match="database"):
            Lease("a", ttl=5).acquire()
        assert Lease("a", ttl=5, owner="operation:1").acquire()
    finally:
        connections["default"].settings_dict["PORT"] = port


def test_fences_of_the_postgres_backend_grow_beyond_those_of_valkey(
    locks: ValkeyServer, settings: Settings
) -> None:
    fences = take(3)
    settings.SEKALI_LOCKS_BACKEND = "postgres"
    fences += take(3)
    assert grows(fences)


def test_a_row_refuses_an_older_fence(locks: ValkeyServer) -> None:
    counter = new_counter()
    rows = FencedCounter.objects.filter(pk=counter.pk)
    old, new = take(2)
    assert fenced_update(rows, old, value=1) == 1
    assert fenced_update(rows, new, value=2) == 1
    assert fenced_update(rows, new, value=3) == 1
    assert fenced_update(rows, old, value=4) == 0
    counter.refresh_from_db()
    assert (counter.value, counter.fence) == (3, new)
    assert totals()["stale_write"] == 1


def test_fenced_update_refuses_a_lease_without_a_fence(locks: ValkeyServer) -> None:
    lease = Lease("a", ttl=5, owner="me")
    lease.acquire()
    new_counter()
    with pytest.raises(ValueError, match="no fence"):
        fenced_update(FencedCounter.objects.all(), lease.fence, value=1)


def test_an_unknown_backend_is_refused() -> None:
    with pytest.raises(ValueError, match="mongo"):
        backend_for("mongo")


def test_fences_grow_on_a_server_that_forbids_info(spare, settings):
    server = spare("managed")
    settings.SEKALI_LOCKS_URL = server.url
    fences = take(2)
    with server.client() as client:
        client.execute_command("ACL", "SETUSER", "default", "-@dangerous", "+acl")
        fences += take(3)
        with Lease("a", ttl=30) as lease:
            assert not Lease("a", ttl=30).acquire()
            assert int(client.hget("locks:lease:a", "fence")) == lease.fence
        client.execute_command("ACL", "SETUSER", "default", "+@all")
    assert grows([0, *fences, lease.fence, *take(2)])


def test_without_postgresql_the_error_names_the_way_out(monkeypatch):
    no_database = ConnectionHandler({})
    monkeypatch.setattr("locks.database.connections", no_database)
    with pytest.raises(ImproperlyConfigured, match="pass fenced=False"):
        next_block()
