"""Tasks that handle a service's errors themselves do no worse than on plain Celery."""

from collections import Counter

import pytest

from tests.lab.waiting import wait_until
from tests.own_worker.failing_service import ATTEMPTS, FailingService, service

__all__ = ["service"]

pytestmark = pytest.mark.release

#: How many calls, rows or pages each need has.
COUNT = 20
TWINS = "shop.service_twins"


class Providers(FailingService):
    def do_GET(self):  # noqa: N802
        self.server.requests.append(self.path)
        number = self.server.requests.count(self.path)
        statuses = {
            "/first/": 503,
            "/rows/": 503 if number <= 12 else 200,
            "/pages/": 429 if number % 2 else 200,
            "/orders/write": 200 if self.server.mode == "up" else 503,
        }
        self.send_response(statuses.get(self.path, 200))
        self.end_headers()


@pytest.fixture
def outage(service, new_shop):
    """Starts all four needs, and returns their shop."""

    def start(sekali="absent", pool="-c 2", **env):
        service.RequestHandlerClass, service.requests, service.mode = Providers, [], "down"
        env["SERVICE_PORT"] = str(service.server_port)
        shop = new_shop(sekali, no_proxy="127.0.0.1", **env)
        shop.project.append("shop/tasks.py", f"import {TWINS}")
        shop.worker(pool)
        shop.evaluate(TWINS, f"start({COUNT})")
        return shop

    return start


def damage(shop, service):
    def writes():
        return service.requests.count("/orders/write")

    expected = Counter(summarize=COUNT, push_rows=1, import_pages=1)
    wait_until(lambda: Counter(name for (name,) in shop.notes("attempt")) >= expected)
    wait_until(
        lambda: writes() >= COUNT * ATTEMPTS or shop.evaluate(TWINS, "orders_stay_held()"), every=1
    )
    return {
        "calls without their fallback": COUNT - service.requests.count("/second/"),
        "failed rows": len(shop.notes("failed row")),
        "missing or repeated pages": abs(COUNT - len(shop.notes("page"))),
        "failed writes": writes(),
    }


@pytest.fixture
def plain(outage, service):
    with outage() as shop:
        return damage(shop, service)


@pytest.mark.parametrize("pool", ["-c 2", "-P threads -c 4"])
def test_no_twin_does_worse_and_the_writes_outlast_their_outage(plain, outage, service, pool):
    shop = outage("durable", pool)
    guarded = damage(shop, service)
    assert guarded.pop("failed writes") <= plain.pop("failed writes") / 5
    assert guarded == plain
    service.mode = "up"
    assert shop.evaluate(TWINS, "SERVICES['orders'].close_breaker()")
    wait_until(lambda: len(shop.notes("ordered")) == COUNT)


def test_a_breaker_that_interrupts_calls_does_worse(plain, outage, service):
    guarded = damage(outage("durable", FAIL_FAST="first rows pages"), service)
    assert [name for name in plain if guarded[name] <= plain[name]] == ["failed writes"]
