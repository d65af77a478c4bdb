"""Rate limits. They never refuse a replay, and fail open."""

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from urllib.parse import urlsplit

import pytest
from pytest_django import Settings

from locks.cache.breaker import breaker_for
from operations.http.rate_limits import Counters, count_write
from operations.models import Operation
from tests.lab.processes import Stack
from tests.lab.proxy import Proxy
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.api.client import Client, new_client
from tests.operations.api.expect import problem

pytestmark = pytest.mark.slow

LIMIT = 5
#: Seconds. No test lasts so long.
WINDOW = 600
LIST = "/api/v1/operations"


@pytest.fixture
def limited(stack: Stack) -> Iterator[Client]:
    """A client of an API with low limits."""
    stack.env |= {
        "SEKALI_RATE_LIMIT": str(LIMIT),
        "SEKALI_READ_RATE_LIMIT": str(LIMIT),
        "SEKALI_RATE_WINDOW": str(WINDOW),
    }
    stack.start(workers=0, dispatchers=0, sandbox=False)
    with new_client(stack.api_url) as client:
        yield client


@pytest.mark.quick
@pytest.mark.req("A10")
def test_writes_are_limited_per_owner_and_kind_and_replays_are_answered(
    limited: Client, stack: Stack
) -> None:
    """All processes share the count. After the window, requests pass again."""
    stack.add_api()
    with new_client(stack.api_urls[1]) as twin:
        twin.http.headers["Authorization"] = limited.http.headers["Authorization"]
        accepted = [
            (limited, twin)[n % 2].post(body={"number": n}, key=f"k{n}") for n in range(LIMIT)
        ]
        assert {answer.status_code for answer in accepted} == {202}
        for client in (limited, twin):
            refused = client.post(key="new")
            problem(refused, 429, "rate_limited")
            assert 1 <= int(refused.headers["Retry-After"]) <= WINDOW
            replay = client.post(body={"number": 2}, key="k2")
            assert (replay.status_code, replay.json()["id"]) == (202, accepted[2].json()["id"])
            assert replay.headers["Idempotent-Replayed"] == "true"
            problem(client.post(body={"number": 3}, key="k2"), 422, "idempotency_key_reused")
            problem(client.post(key="a b"), 429, "rate_limited")
        assert limited.post("/api/v1/scripted/split", key="new").status_code == 202
        with new_client(stack.api_url) as other:
            assert other.post(key="new").status_code == 202
    assert Operation.objects.filter(owner_id=limited.user).count() == LIMIT + 1
    with stack.lab.cache.client() as server:
        for key in server.scan_iter("*sekali:limit:*"):
            assert 0 < server.ttl(key) <= WINDOW
            server.expire(key, 0)
    assert limited.post(key="new").status_code == 202


@pytest.mark.quick
@pytest.mark.parametrize("threads", [1, 8])
def test_simultaneous_requests_are_counted_once(
    cache_server: ValkeyServer, settings: Settings, threads: int, request
) -> None:
    """Threads count for each other, and neither lose a request nor count one twice."""
    limit = settings.SEKALI_RATE_LIMIT = 600
    settings.SEKALI_RATE_WINDOW = WINDOW
    # Threads take turns at their calls to the server, and not as the machine's load decides.
    request.addfinalizer(partial(sys.setswitchinterval, sys.getswitchinterval()))
    sys.setswitchinterval(10)

    def send_until_refused(_: int) -> int:
        return next(n for n in count() if count_write(1, f"of.{threads}") is not None)

    with ThreadPoolExecutor(threads) as pool:
        passed = sum(pool.map(send_until_refused, range(threads)))
    assert limit <= passed <= limit + (threads - 1) * limit // 100


def test_reads_are_limited_per_owner(limited: Client, stack: Stack) -> None:
    """All reads together. Writes have counters of their own."""
    answers = [limited.get(LIST).status_code for _ in range(LIMIT)]
    assert answers == [200] * LIMIT
    refused = limited.get(f"{LIST}/00000000-0000-7000-8000-000000000000")
    problem(refused, 429, "rate_limited")
    assert 1 <= int(refused.headers["Retry-After"]) <= WINDOW
    assert limited.post().status_code == 202
    with new_client(stack.api_url) as other:
        assert other.get(LIST).status_code == 200


def test_a_repeated_cancel_is_answered_over_the_limit(limited: Client) -> None:
    cancel = f"{limited.post().headers['Location']}/cancel"
    open_one = f"{limited.post().headers['Location']}/cancel"
    answers = {limited.post(cancel).status_code for _ in range(LIMIT + 2)}
    assert answers == {200}
    problem(limited.post(open_one), 429, "rate_limited")


def test_every_request_passes_while_valkey_is_down(limited: Client, stack: Stack) -> None:
    """The limits hold again once it is back."""
    stack.lab.cache.kill()
    assert {limited.post().status_code for _ in range(3 * LIMIT)} == {202}
    stack.lab.cache.start()
    wait_until(lambda: limited.post().status_code == 429, timeout=10)


@pytest.mark.production_timeouts
def test_a_frozen_valkey_costs_few_time_outs(cache_server, settings, caplog):
    settings.SEKALI_CACHE_REST = 600
    with Proxy(cache_server.url) as way:
        way.black_hole()
        counters = Counters(way.url, 0.1)
        assert {counters.count("frozen", 60) for _ in range(60)} == {None}
    assert 1 <= caplog.text.count("rate_limits_suspended") <= 3


@pytest.fixture
def counters(cache_server: ValkeyServer) -> Iterator[tuple[Proxy, Counters]]:
    """Counters of this process, behind a proxy."""
    with Proxy(cache_server.url) as way:
        yield way, Counters(way.url, 60)


def test_a_full_valkey_does_not_open_the_breaker(
    counters: tuple[Proxy, Counters], cache_server: ValkeyServer
) -> None:
    """The cache on the same server can still be read."""
    way, counted = counters
    with cache_server.client() as client:
        client.config_set("maxmemory-policy", "noeviction")
        client.config_set("maxmemory", 1)
        try:
            assert [counted.count("full", 60) for _ in range(3)] == [None] * 3
            assert not breaker_for(way.url).is_open
        finally:
            client.config_set("maxmemory", "64mb")
            client.config_set("maxmemory-policy", "allkeys-lru")
    assert counted.count("full", 60) == (1, 60)


def test_the_counters_reconnect_when_their_server_becomes_a_replica(
    counters: tuple[Proxy, Counters], cache_server: ValkeyServer, locks: ValkeyServer
) -> None:
    """Only a new connection finds the new primary."""
    way, counted = counters
    assert counted.count("moved", 60) == (1, 60)
    way.lead_to(locks.url)
    with cache_server.client() as client, locks.client() as other:
        try:
            client.replicaof("127.0.0.1", "9")
            other.config_set("requirepass", str(urlsplit(cache_server.url).password))
            assert counted.count("moved", 60) is None
            assert counted.count("moved", 60) == (1, 60)
        finally:
            other.config_set("requirepass", str(urlsplit(locks.url).password))
            client.replicaof("NO", "ONE")
