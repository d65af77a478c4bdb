"""Leases, the cache and counters share their connections, and keep their own time-outs."""

import os

import pytest
import redis
from redis import TimeoutError as RedisTimeout

from inventory.caches import PRODUCT
from inventory.supplier_dependency import SUPPLIER
from locks import Lease
from locks.cache.server import CacheServer
from locks.shared_pool import CONNECTIONS, in_turns, shared_client, shared_pool
from operations.http.rate_limits import Counters
from tests.lab.sentinels import Sentinels
from tests.lab.threads import together
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

LONG = 60


def test_all_parts_use_one_connection(database, spare, settings):
    server = spare("for-everything")
    settings.SEKALI_LOCKS_URL = settings.SEKALI_CACHE_URL = server.url
    settings.SEKALI_CACHE_ALIAS = ""
    settings.SEKALI_LOCKS_TIMEOUT, settings.SEKALI_CACHE_TIMEOUT = 5, 6
    with server.client() as observer:
        before = observer.info()["total_connections_received"]
        with Lease("account-1", ttl=LONG):
            assert CacheServer().read([PRODUCT.key(sku="a")], "a@1") == ([None], [None])
            assert Counters(server.url, 7).count("requests", LONG)[0] == 1
            assert SUPPLIER.status().state == "closed"
        assert observer.info()["total_connections_received"] == before + 1


def test_a_cache_read_replaces_a_kept_connection_that_the_server_has_closed(spare, settings):
    server = spare("closing")
    settings.SEKALI_CACHE_ALIAS, settings.SEKALI_CACHE_URL = "", server.url
    with server.client() as observer:
        for _ in range(2):
            for _ in range(2 * CONNECTIONS):
                assert CacheServer().read(["a@1:a"], "a@1") == ([None], [None])
            assert observer.client_kill_filter(_type="normal", skipme=True) == 1


def test_a_connection_has_the_time_out_of_its_present_user(spare):
    url = spare("shared").url
    patient, hasty = shared_client(url, LONG), shared_client(url, 0.2, LONG)
    ours = patient.client_id()
    connection = hasty.connection_pool.get_connection()
    connection.send_command("CLIENT", "ID")
    wait_until(connection.can_read)  # a busy machine may need longer than the time-out
    assert connection.read_response() == ours
    hasty.connection_pool.release(connection)
    assert patient.blpop("nothing", 1) is None
    with pytest.raises(RedisTimeout):
        hasty.blpop("nothing", 30)
    assert patient.echo("mine") == b"mine"


def test_connecting_has_the_time_out_of_the_caller(spare):
    server = spare("silent")
    shared_client(server.url, 3600).connection_pool.disconnect()
    server.stop()
    with pytest.raises(RedisTimeout):
        shared_client(server.url, 3600, connect_timeout=0.1).ping()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_fork_has_its_own_connections(spare):
    client = shared_client(spare("forked").url, LONG)
    ours = client.client_id()
    if not (child := os.fork()):
        try:
            client.set("theirs", client.client_id())
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert client.client_id() == ours != int(client.get("theirs"))


def test_a_late_reply_behind_sentinels_reaches_nobody_else(lab):
    with Sentinels(lab) as sentinels:
        pool = shared_client(sentinels.url(2), 0.2, LONG).connection_pool
        connection = pool.get_connection()
        connection.send_command("BLPOP", "nothing", 5)
        with pytest.raises(RedisTimeout):
            connection.read_response()
        pool.release(connection)
        assert shared_client(sentinels.url(2), LONG).echo("mine") == b"mine"


def test_more_threads_than_connections_take_turns(spare):
    client = shared_client(spare("busy").url, LONG)

    def call(_):
        return client.pipeline(transaction=False).client_id().blpop("nothing", 0.2).execute()[0]

    assert len(set(together(3 * CONNECTIONS, call))) <= CONNECTIONS


def test_threads_do_not_try_a_silent_server_one_after_the_other(spare):
    server = spare("frozen")
    pool = redis.ConnectionPool.from_url(server.url, max_connections=2, socket_timeout=0.5)
    client = redis.Redis(connection_pool=in_turns(pool, 0.1))

    def call(_):
        with pytest.raises(RedisTimeout) as raised:
            client.ping()
        return str(raised.value)

    server.stop()
    assert "Timeout waiting for a free connection" in together(20, call)
    server.recover()
    assert redis.Redis(connection_pool=in_turns(pool, LONG)).ping(), "a turn was lost"


def test_threads_wait_for_a_small_pool_of_the_project(spare):
    server = spare("small")
    pool = redis.ConnectionPool.from_url(server.url, max_connections=4, socket_timeout=2 * LONG)
    patient, plain = (redis.Redis(connection_pool=one) for one in (in_turns(pool, LONG), pool))
    together(8, lambda _: patient.blpop("nothing", 0.1))

    def block_until_one_is_refused(_):
        try:
            plain.blpop("refused", LONG)
        except redis.ConnectionError:
            with server.client() as client:
                client.rpush("refused", *range(8))
            raise

    with pytest.raises(redis.ConnectionError, match="Too many connections"):
        together(8, block_until_one_is_refused)


def test_a_fork_without_pythons_hooks_shares_no_kept_connection(cache_server, monkeypatch):
    pool, child = shared_pool(cache_server.url, LONG), os.getpid() + 1
    of_parent = pool.call(("CLIENT", "ID"))
    assert pool.call(("CLIENT", "ID")) == of_parent
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: child)
        assert pool.call(("CLIENT", "ID")) != of_parent
