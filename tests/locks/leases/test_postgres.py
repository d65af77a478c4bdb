"""Properties of the Postgres backend."""

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from pytest_django import Settings

from locks import Lease, LeaseError, LeaseUnavailable
from locks.leases.backends.interface import Claim, Release
from locks.leases.backends.postgres import PostgresBackend, prune
from locks.models import LeaseRow
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.services import PostgresServer
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.usefixtures("fences")


@pytest.fixture(autouse=True)
def _in_rows(settings: Settings) -> None:
    settings.SEKALI_LOCKS_BACKEND = "postgres"


def test_acquire_renew_and_release_cost_one_statement_each() -> None:
    lease = Lease("a", ttl=5)
    lease.acquire()
    lease.release()
    with CaptureQueriesContext(connection) as queries:
        lease.acquire()
        lease.renew()
        lease.release()
    assert len(queries) == 3


def test_every_call_may_use_another_session() -> None:
    """As behind a pooler that lends sessions for one transaction."""
    lease = Lease("a", ttl=5)
    assert lease.acquire()
    connection.close()
    lease.renew()
    connection.close()
    assert not Lease("a", ttl=5).acquire()
    connection.close()
    assert lease.release()
    connection.close()
    assert Lease("a", ttl=5).acquire()


def test_the_database_does_not_renew_a_lease_that_expired_by_its_clock() -> None:
    """Whatever the clock of the holder says."""
    store, claim = PostgresBackend(), Claim("a", "me", 0.05)
    store.acquire(claim, fenced=False, wait=0)
    wait_until(lambda: not list(store.held()))
    assert store.renew([claim]) == [False]
    assert store.release("a", "me") is Release.ABSENT


def test_a_lease_inside_a_transaction_is_refused() -> None:
    """Others would see it only after the commit."""
    lease = Lease("a", ttl=5)
    with transaction.atomic(), pytest.raises(LeaseError, match="transaction"):
        lease.acquire()
    assert not LeaseRow.objects.filter(key="a").exists()


def test_a_killed_session_causes_no_error(postgres: PostgresServer) -> None:
    lease = Lease("a", ttl=5)
    lease.acquire()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        (pid,) = cursor.fetchone()
    with postgres.connect() as session:
        session.execute("SELECT pg_terminate_backend(%s, 5000)", [pid])
    lease.renew()
    assert lease.release()


def test_a_database_that_is_down_raises_lease_unavailable(settings: Settings) -> None:
    lease = Lease("a", ttl=5)
    connection.close()
    port = connection.settings_dict["PORT"]
    connection.settings_dict["PORT"] = CLOSED_PORT
    try:
        with pytest.raises(LeaseUnavailable):
            lease.acquire()
    finally:
        connection.settings_dict["PORT"] = port
    assert lease.acquire()


def test_rows_of_old_leases_are_pruned() -> None:
    Lease("held", ttl=5).acquire()
    over = Lease("over", ttl=5)
    over.acquire()
    over.release()
    assert prune() == 0
    assert LeaseRow.objects.count() == 2
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE locks_lease SET expires_at = now() - interval '2 days' WHERE key = 'over'"
        )
    assert prune() == 1
    assert [row.key for row in LeaseRow.objects.all()] == ["held"]
