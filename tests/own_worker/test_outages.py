"""A project with a circuit breaker does no worse than the same project without one."""

from collections import Counter

import psycopg
import pytest

from tests.lab.waiting import PATIENCE, wait_until
from tests.own_worker.failing_service import ATTEMPTS, service

__all__ = ["service"]

pytestmark = pytest.mark.release

SETTINGS = """
SEKALI_RETRY_BACKOFF = [0.1, 0.1]
ROOT_URLCONF, ALLOWED_HOSTS = "shop.outages", ["testserver"]
"""


@pytest.fixture
def shop(service, new_shop):
    env = {"SERVICE_PORT": str(service.server_port), "SERVICE_TIMEOUT": "60", "COOLDOWN": "5"}
    shop = new_shop("durable", no_proxy="127.0.0.1", **env)
    shop.project.append("mysite/settings.py", SETTINGS)
    shop.project.append("shop/operations.py", "import shop.outages")
    return shop


def start_workers(shop, pool="-c 2"):
    shop.project.start(f"manage.py sekali_worker {pool}")
    shop.worker("-c 2")


def run(shop, expression):
    return shop.evaluate("shop.outages", expression)


def count(shop, name, *states):
    query = "SELECT count(*) FROM operations_operation WHERE kind ~ %s AND state = ANY(%s)"
    with psycopg.connect(shop.database) as session:
        return session.execute(query, [name, list(states)]).fetchone()[0]


def wait_for_end(shop, name):
    wait_until(lambda: not count(shop, name, "pending", "running"), every=0.5)


def dead(shop):
    return {side: count(shop, side, "dead") for side in ("plain", "guarded")}


def compare_dead_letters(shop, service):
    """The breaker adds no dead letter: each one is explained by requests that really failed."""
    letters, failed = dead(shop), Counter(service.failed)
    assert letters["guarded"] <= letters["plain"]
    assert letters["guarded"] <= failed["guarded", "once"] + failed["guarded", "waits"] // ATTEMPTS


def compare_in_outage(shop, service):
    run(shop, "call('healthy', retrying=20, operation=20)")
    wait_for_end(shop, "plain")
    run(shop, "call('healthy', once=5)")
    assert run(shop, "visit('healthy')") == {"plain": ["fallback"], "guarded": ["fallback"]}
    wait_for_end(shop, "once")
    compare_dead_letters(shop, service)
    with psycopg.connect(shop.database) as session:
        blamed = "SELECT DISTINCT dependency FROM operations_deadletter WHERE kind ~ 'guarded'"
        assert session.execute(blamed).fetchall() == [("crm",)]
    requests = Counter(service.failed)
    assert requests["guarded", "waits"] <= requests["plain", "waits"] / 5
    assert requests["guarded", "once"] == 5
    return requests


@pytest.mark.parametrize("pool", ["-c 2", "-c 1 --threads 4"])
def test_the_service_is_down_and_recovers(shop, service, pool):
    service.mode = "down"
    start_workers(shop, pool)
    compare_in_outage(shop, service)
    service.mode = "up"
    wait_until(lambda: count(shop, "guarded", "done"), every=0.5)
    run(shop, "call('healthy', once=10)")
    assert run(shop, "visit('healthy')") == {"plain": ["ok"], "guarded": ["ok"]}
    wait_for_end(shop, "plain|guarded")
    compare_dead_letters(shop, service)
    assert count(shop, "guarded.once", "done") == 10


def test_redis_fails_during_the_outage(shop, service, broker, locks):
    shop.env["REDIS_URL"] = broker.url  # results and messages must outlive the lease server
    shop.project.append("mysite/settings.py", f"SEKALI_LOCKS_URL = {locks.url!r}")
    service.mode = "down"
    start_workers(shop, "-c 1 --threads 4")
    run(shop, "call('healthy', retrying=20, operation=20)")
    wait_until(lambda: "open" in run(shop, "CRM.status().state"), every=1)
    locks.kill()
    wait_for_end(shop, "plain")
    # Each process now needs failures of its own to open its breaker.
    wait_until(lambda: service.failed.count(("guarded", "waits")) >= 35)
    service.mode = "up"
    wait_for_end(shop, "guarded")
    compare_dead_letters(shop, service)
    requests = Counter(service.failed)
    assert requests["guarded", "waits"] <= requests["plain", "waits"] / 3


def test_the_service_hangs(shop, service):
    service.mode, shop.env["SERVICE_TIMEOUT"] = "hangs", "0.4"
    start_workers(shop)
    requests = compare_in_outage(shop, service)
    assert requests["guarded", "view"] < requests["plain", "view"]


def test_the_service_fails_for_a_few_records(shop, service):
    start_workers(shop)
    run(shop, "call('broken', retrying=2, operation=2, once=2)")
    wait_until(lambda: run(shop, "CRM.status().state") == "open", every=1)
    run(shop, "call('healthy', retrying=5, operation=5)")
    wait_until(lambda: count(shop, "guarded", "done") == 10, every=0.5)
    assert run(shop, "visit('broken')") == {"plain": ["fallback"], "guarded": ["fallback"]}
    run(shop, "call('healthy', once=5)")
    assert run(shop, "visit('healthy')") == {"plain": ["ok"], "guarded": ["ok"]}
    wait_for_end(shop, "plain|once")
    assert count(shop, "guarded", "done") == count(shop, "plain", "done") == 15
    assert dead(shop)["guarded"] <= dead(shop)["plain"] == 6


def test_with_fail_fast_an_open_breaker_bypasses_the_fallback(shop):
    shop.env["FAIL_FAST"] = "1"
    pages = run(shop, "[visit('broken'), visit('broken')][1]")
    assert pages["plain"] == ["fallback"]
    assert "500" in pages["guarded"]


def test_flower_shows_no_waiting_call_as_started(shop):
    shop.env["COOLDOWN"] = "600"
    shop.worker("-c 1 -E")
    assert run(shop, f"states_of_waiting_calls({PATIENCE / 2})") == ["RETRY", "RETRY"]
