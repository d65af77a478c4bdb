"""Leases behind a pooler that lends sessions for one transaction."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import psycopg
import pytest
from django.db import connection, connections, transaction
from pytest_django import Settings

from locks import Lease, LeaseLost, LeaseUnavailable, fenced_update
from locks.leases import deadlocks
from locks.leases.backends.interface import Claim
from locks.leases.backends.valkey import row_waiters
from locks.leases.held_leases import held_leases
from operations.operators.diagnostics.doctor import servers
from tests.lab.pgbouncer import PoolerServer
from tests.lab.waiting import PATIENCE, wait_until
from tests.locks.leases.fenced_counter import FencedCounter, new_counter
from tests.locks.leases.holding import together

pytestmark = pytest.mark.slow

StartPooler = Callable[[int], PoolerServer]

#: Number of database sessions, and of clients that share them.
SESSIONS, CLIENTS, ROUNDS = 2, 16, 4


@pytest.fixture
def pooled(pooler: StartPooler, settings: Settings) -> Iterator[PoolerServer]:
    """This process uses the database, also for its leases, only through a pooler."""
    server = pooler(SESSIONS)
    settings.SEKALI_LOCKS_BACKEND = "postgres"
    connection.close()
    directly: dict[str, Any] = dict(connection.settings_dict)
    options = {name: value for name, value in directly["OPTIONS"].items() if name != "options"}
    connection.settings_dict |= {"PORT": str(server.port), "OPTIONS": options}
    yield server
    connection.close()
    connection.settings_dict |= {name: directly[name] for name in ("PORT", "OPTIONS")}


def test_many_clients_share_few_sessions_and_one_lease(pooled: PoolerServer) -> None:
    """Each holder reads and writes alone, and fences grow in the order of the grants."""
    new_counter()
    grants: list[int] = []
    inside: list[int] = []
    start = threading.Barrier(CLIENTS)

    def add(client: int) -> None:
        try:
            start.wait(120)
            for _ in range(ROUNDS):
                with Lease("counter", ttl=20, wait=60) as lease:
                    inside.append(client)
                    assert inside == [client]
                    grants.append(lease.fence)
                    lease.renew()
                    value = FencedCounter.objects.get().value
                    assert (
                        fenced_update(FencedCounter.objects.all(), lease.fence, value=value + 1)
                        == 1
                    )
                    inside.remove(client)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(CLIENTS) as threads:
        for client in [threads.submit(add, number) for number in range(CLIENTS)]:
            client.result(timeout=300)
    assert FencedCounter.objects.get().value == CLIENTS * ROUNDS
    assert grants == sorted(set(grants))
    assert held_leases() == []
    assert _sessions() <= SESSIONS


@pytest.mark.production_timeouts
def test_a_full_pool_stops_leases_and_the_error_and_doctor_say_so(pooled) -> None:
    @transaction.atomic
    def lease_in_a_transaction(key):
        _sessions()
        everybody.wait()
        try:
            with Lease(key, ttl=600):
                return "held"
        except LeaseUnavailable as error:
            return str(error)
        finally:
            everybody.wait()

    def run(number):
        nonlocal everybody
        everybody = threading.Barrier(number, timeout=PATIENCE)
        return together([partial(lease_in_a_transaction, f"key{n}") for n in range(number)])

    everybody = None
    assert all("default_pool_size" in each for each in run(SESSIONS))
    assert run(SESSIONS - 1) == ["held"]
    (advice,) = servers.check_worker_connections()
    assert "LeaseUnavailable" in advice.problem
    assert "default_pool_size" in advice.action


def _sessions() -> int:
    with connection.cursor() as cursor:
        # Only of this database, because processes of other tests may use the others.
        cursor.execute(
            "SELECT count(*) FROM pg_stat_activity "
            "WHERE usename = current_user AND datname = current_database()"
        )
        return int(cursor.fetchone()[0])


def test_lost_leases_are_noticed_behind_the_pooler(pooled: PoolerServer, pass_time) -> None:
    """Whichever session each call gets."""
    lease = Lease("a", ttl=600)
    assert lease.acquire()
    assert not Lease("a", ttl=5).acquire()
    successor = Lease("a", ttl=60)
    pass_time(600)
    assert successor.acquire()
    with pytest.raises(LeaseLost):
        lease.renew()
    assert not lease.release()
    successor.renew()
    assert successor.fence > lease.fence
    new_counter()
    assert fenced_update(FencedCounter.objects.all(), successor.fence, value=1) == 1
    assert fenced_update(FencedCounter.objects.all(), lease.fence, value=2) == 0


def test_a_session_level_advisory_lock_does_not_work_behind_the_pooler(pooler: StartPooler) -> None:
    """The negative control. Two clients have it at the same time, and it stays when both are
    gone.
    """
    server = pooler(1)
    clients = [psycopg.connect(server.url, autocommit=True) for _ in range(2)]
    got = [client.execute("SELECT pg_try_advisory_lock(42)").fetchone() for client in clients]
    assert got == [(True,), (True,)]
    for client in clients:
        client.close()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_try_advisory_lock(42)")
        assert cursor.fetchone() == (False,), "it did not leak"


def test_a_waiter_asks_the_pooler_for_no_second_session(pooled, locks, monkeypatch) -> None:
    """A full pool would keep the waiter in its queue, long after the lease is free."""

    def reconnect() -> bool:
        connection.close()
        connection.ensure_connection()
        return connection.connection.info.backend_pid > 2**22  # the pooler draws it at random

    wait_until(reconnect)
    monkeypatch.setattr(row_waiters, "own_connection", lambda _: pytest.fail("It has connected."))
    with transaction.atomic():
        _sessions()
        claim = deadlocks.with_transaction(Claim("a", "me", 600))
        assert claim.transaction
        assert row_waiters.RowWaiters(claim).find() == []
