"""``wait`` also covers the moment in which the lease server hands over to another."""

from functools import partial

import pytest
import redis

from locks import Lease, LeaseUnavailable
from tests.lab.sentinels import Sentinels
from tests.lab.waiting import PATIENCE, wait_until
from tests.locks.leases.holding import acquire, together

pytestmark = pytest.mark.slow


@pytest.fixture
def primary(spare, settings):
    server = spare("primary")
    settings.SEKALI_LOCKS_URL = server.url
    with server.client() as client:
        yield client


def wait_for_refusals(client):
    """Wait for more refusals than a request and its immediate retry get."""
    wait_until(lambda: client.info("errorstats").get("errorstat_READONLY", {}).get("count", 0) > 4)


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_caller_that_may_wait_gets_its_lease(primary, locks, settings, lab, is_waiting):
    def switch():
        if is_waiting:
            wait_until(lambda: primary.info("clients")["blocked_clients"])
            demote()
        wait_for_refusals(primary)
        settings.SEKALI_LOCKS_URL = locks.url

    demote = partial(primary.replicaof, "127.0.0.1", lab.port())
    assert acquire(0) if is_waiting else demote()
    assert together([partial(acquire, PATIENCE), switch]) == [True, None]


@pytest.mark.parametrize("wait", [0, 0.3])
def test_any_other_caller_gets_the_error(primary, lab, wait):
    primary.replicaof("127.0.0.1", lab.port())
    with pytest.raises(LeaseUnavailable, match="read only"):
        acquire(wait)


@pytest.mark.release
def test_a_waiter_follows_the_sentinels(lab, settings):
    def switch():
        with sentinels.master(1) as old:
            wait_until(lambda: old.info("clients")["blocked_clients"])
            port = old.info("replication")["slave0"]["port"]
        with redis.Redis("127.0.0.1", sentinels._sentinel_ports[0]) as sentinel:
            sentinel.execute_command("SENTINEL", "FAILOVER", "mymaster")
        with redis.Redis("127.0.0.1", port, db=1) as new:
            wait_until(lambda: new.info("clients")["blocked_clients"])
        return holder.release()

    with Sentinels(lab) as sentinels:
        settings.SEKALI_LOCKS_URL = sentinels.url(1)
        holder = Lease("seat", ttl=600, fenced=False)
        assert holder.acquire()
        assert together([partial(acquire, PATIENCE), switch]) == [True, True]
