"""Leases while the network or the server fails."""

from collections.abc import Callable

import pytest
from pytest_django import Settings

from locks import Lease, LeaseLost, LeaseUnavailable, release
from locks.leases.held_leases import held_leases
from locks.leases.metrics import totals
from sekali.conf import conf
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.proxy import Proxy
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

ACQUIRE, RELEASE = b"locks:lease:a", b"locks:lease:a"


@pytest.fixture(autouse=True)
def _patient(settings):
    """Shorter than elsewhere, because the tests of outages wait this long."""
    settings.SEKALI_LOCKS_TIMEOUT = 1


def lease(ttl: float = 600) -> Lease:
    return Lease("a", ttl=ttl, owner="me")


# A dropped packet costs a time-out in real time.
DROP_REQUEST, DROP_REPLY = (name for name in ("drop_request", "drop_reply"))
FAULTS = [DROP_REQUEST, DROP_REPLY, "reset_before", "reset_after"]


@pytest.mark.parametrize("fault", FAULTS)
def test_acquire_survives_one_fault(proxy: Proxy, fault: str) -> None:
    """The lock of redis-py returns False here, and the key stays locked for its whole TTL."""
    getattr(proxy, fault)(ACQUIRE)
    mine = lease()
    assert mine.acquire()
    mine.renew()
    assert mine.release()


@pytest.mark.parametrize("fault", FAULTS)
def test_renew_survives_one_fault(proxy: Proxy, fault: str) -> None:
    mine = lease()
    mine.acquire()
    getattr(proxy, fault)(ACQUIRE)
    mine.renew()
    assert mine.remaining() > 500
    assert mine.release()


@pytest.mark.parametrize("fault", FAULTS)
def test_release_survives_one_fault(proxy: Proxy, locks: ValkeyServer, fault: str) -> None:
    mine = lease()
    mine.acquire()
    getattr(proxy, fault)(RELEASE)
    assert mine.release()
    with locks.client() as client:
        assert not client.exists("locks:lease:a")
    assert "release_mismatched" not in totals()


@pytest.mark.parametrize("fault", FAULTS)
def test_after_a_lasting_fault_the_lease_can_be_acquired_or_released(
    proxy: Proxy, fault: str
) -> None:
    """After ``LeaseUnavailable`` both are possible."""
    for _ in range(2):
        getattr(proxy, fault)(ACQUIRE)
    mine = lease()
    with pytest.raises(LeaseUnavailable):
        mine.acquire()
    assert not mine.held
    assert mine.acquire()
    for _ in range(2):
        getattr(proxy, fault)(RELEASE)
    with pytest.raises(LeaseUnavailable):
        mine.release()
    assert mine.release()
    assert Lease("a", ttl=5, owner="other").acquire()


@pytest.mark.parametrize("fault", [DROP_REPLY, "reset_after"])
def test_a_lease_can_be_released_although_the_answer_was_lost(proxy: Proxy, fault: str) -> None:
    for _ in range(2):
        getattr(proxy, fault)(ACQUIRE)
    mine = lease()
    with pytest.raises(LeaseUnavailable):
        mine.acquire()
    assert mine.release()
    assert Lease("a", ttl=5, owner="other").acquire()


@pytest.mark.parametrize("fault", [DROP_REPLY, "reset_after"])
def test_a_with_block_that_did_not_begin_leaves_no_lease(proxy: Proxy, fault: str) -> None:
    for _ in range(2):
        getattr(proxy, fault)(ACQUIRE)
    with pytest.raises(LeaseUnavailable), lease():
        pytest.fail("the body ran without a lease")
    assert Lease("a", ttl=5, owner="other").acquire()


def test_a_server_that_does_not_answer_is_noticed_in_time(proxy: Proxy) -> None:
    """After two tries of ``LOCKS_TIMEOUT``."""
    mine = lease()
    mine.acquire()
    proxy.black_hole()
    with pytest.raises(LeaseUnavailable):
        Lease("b", ttl=5, owner="me").acquire()
    with pytest.raises(LeaseUnavailable):
        mine.renew()
    assert mine.held
    with pytest.raises(LeaseUnavailable):
        mine.release()
    proxy.heal()
    mine.renew()
    assert mine.release()
    counted = totals()
    assert counted["unavailable"] == 2
    assert counted["release_failed"] == 1


def test_the_timeout_is_below_a_quarter_of_the_ttl(proxy: Proxy, settings: Settings) -> None:
    settings.SEKALI_LOCKS_TIMEOUT = 3600  # longer than the test may take
    proxy.black_hole()
    with pytest.raises(LeaseUnavailable):
        lease(ttl=1).acquire()


def test_a_slow_answer_makes_the_lease_shorter(proxy: Proxy) -> None:
    """Its TTL counts from before the request."""
    proxy.delay(0.15)
    mine = lease(ttl=10)
    assert mine.acquire()
    assert mine.remaining() < 9.86


def test_the_ttl_counts_from_the_first_try(proxy):
    """The server may have granted either of the two tries."""
    proxy.drop_reply(ACQUIRE)
    mine = lease(ttl=10)
    assert mine.acquire()
    assert mine.remaining() < 10 - conf.LOCKS_TIMEOUT


def test_a_refused_connection_is_reported_at_once(settings: Settings) -> None:
    settings.SEKALI_LOCKS_TIMEOUT = 3600
    settings.SEKALI_LOCKS_URL = f"redis://127.0.0.1:{CLOSED_PORT}/0"
    with pytest.raises(LeaseUnavailable):
        lease().acquire()


def test_a_with_block_survives_an_outage_shorter_than_its_ttl(proxy: Proxy) -> None:
    with lease(ttl=8) as mine:
        proxy.black_hole()
        wait_until(lambda: mine.remaining() < 4)
        proxy.heal()
        wait_until(lambda: mine.remaining() > 5)
        assert mine.held


def test_a_with_block_learns_that_an_outage_was_longer_than_its_ttl(proxy: Proxy) -> None:
    lost: list[Lease] = []
    mine = Lease("a", ttl=2, owner="me", on_lost=lost.append)

    def outlive() -> None:
        with mine:
            proxy.black_hole()
            # The renewal thread notices the loss; nobody asks the lease.
            wait_until(lambda: lost)
            proxy.heal()

    with pytest.raises(LeaseLost):
        outlive()
    assert lost == [mine]


def test_a_restart_of_the_server_causes_no_error(locks: ValkeyServer, proxy: Proxy) -> None:
    """Idle connections that it has closed are replaced."""
    for key in "bcd":
        Lease(key, ttl=5, owner="me").acquire()
    locks.restart()
    mine = lease()
    assert mine.acquire()
    assert mine.release()


@pytest.mark.parametrize("read", [held_leases, totals])
def test_a_restart_of_the_server_causes_no_error_for_readers(
    locks: ValkeyServer, read: Callable[[], object]
) -> None:
    read()
    locks.restart()
    read()


def test_a_frozen_server_is_noticed_and_used_again_later(locks: ValkeyServer) -> None:
    mine = lease()
    mine.acquire()
    locks.stop()
    with pytest.raises(LeaseUnavailable):
        mine.renew()
    locks.cont()
    mine.renew()
    assert mine.release()


def test_a_lease_is_lost_if_the_server_loses_its_data(locks: ValkeyServer) -> None:
    mine = lease()
    mine.acquire()
    locks.flush()
    with pytest.raises(LeaseLost):
        mine.renew()
    assert Lease("a", ttl=5, owner="other").acquire()


def test_a_full_server_still_releases_leases(locks: ValkeyServer) -> None:
    mine = lease()
    mine.acquire()
    with locks.client() as client:
        client.config_set("maxmemory", "1")
        try:
            with pytest.raises(LeaseUnavailable, match="refused"):
                Lease("b", ttl=5, owner="me").acquire()
            mine.renew()
            assert not release("a", "somebody else")
            assert mine.release()
            assert not client.exists("locks:lease:a")
        finally:
            client.config_set("maxmemory", "0")
