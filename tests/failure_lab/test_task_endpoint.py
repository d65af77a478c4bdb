"""The endpoint of a Celery task on stock workers, while processes and servers fail.

The task is the shop's restocking, and the supplier's list of deliveries is the witness.
"""

import json
import random
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import httpx
import pytest
from django.db import connection

from inventory.models import Product
from operations.models import Operation
from tests.failure_lab.faults import Faults, heal
from tests.failure_lab.run import drain
from tests.failure_lab.seed import IS_CHAOS, SEED
from tests.inventory.restocking import Manager
from tests.lab.crash import Crash
from tests.lab.shifted_clock import ShiftedClock
from tests.lab.waiting import PATIENCE, wait_until
from tests.lab.without_guard.removal import remove_guards
from tests.sandbox.controls import SandboxControls

pytestmark = pytest.mark.release

FAULTS = (
    *("worker_child_killed", "worker_killed", "api_killed", "broker_wiped"),
    *("leases_wiped", "cache_wiped", "database_sessions_cut", "database_killed"),
)
#: The products that are restocked during each fault, each by two calls.
PRODUCTS = 2


def new_plan(chance, rounds):
    """Return the faults in their order, each with the new products that are restocked meanwhile."""
    names = list(FAULTS) * rounds
    chance.shuffle(names)
    plan = [(name, [f"p-{turn}-{n}" for n in range(PRODUCTS)]) for turn, name in enumerate(names)]
    Product.objects.bulk_create(
        Product(sku=sku, price_minor=1, currency="eur") for _, skus in plan for sku in skus
    )
    return plan


def restock_during_faults(stack, broker, rounds=1):
    """Restock products while each fault happens ``rounds`` times, and assert the invariants."""
    print(f"CHAOS_SEED={SEED}")  # noqa: T201  (shown when the test fails)
    chance = random.Random(SEED)
    stack.env["SEKALI_RATE_LIMIT"] = "1000000"
    stack.env["SEKALI_RETRY_BUDGET_FLOOR"] = "100"  # many of the few calls are retries
    clock = ShiftedClock(stack.directory / "clock")
    faults = Faults(stack, broker, Crash(stack), chance, clock)
    plan = new_plan(chance, rounds)
    token = json.loads(stack.manage("demo"))["USER_TOKEN"]
    stack.start(workers=0, dispatchers=0)
    stack.add_celery_worker()
    told = defaultdict(set)

    with Manager(stack, token) as manager, closing(SandboxControls(stack.sandbox_url)) as supplier:

        def send(sku, up_to):
            with suppress(httpx.TransportError):
                manager.for_sale(sku)  # fills the cache
                response = manager.restock(f"{sku}-{up_to}", sku, up_to)
                assert response.status_code in (200, 202, 503), response.text
                if response.is_success:
                    told[sku, up_to].add(response.json()["id"])
                    return response.json()
            return None

        def insist(sku):
            for up_to in (10, 10, 20, 20):
                wait_until(lambda up_to=up_to: send(sku, up_to), every=0.5)
                time.sleep(0.1)

        supplier.faults(supplier={"mode": "drop_reply", "ratio": 0.25, "delay_s": 0.5})
        try:
            for name, skus in plan:
                with ThreadPoolExecutor() as pool:
                    # Two clients send each request at once. A later repeat would find the
                    # first call without any help from the key's unique constraint.
                    clients = pool.map(insist, sorted(skus * 2))
                    time.sleep(chance.uniform(0, 0.5))
                    getattr(faults, name)()
                    list(clients)
                connection.close()  # the fault may have ended its session
        finally:
            supplier.faults()
            heal(faults)
        drain(2 * PATIENCE)

        assert {len(ids) for ids in told.values()} == {1}, "a request has become several calls"
        reported, delivered = Counter(), Counter()
        for sku, up_to in list(told):
            call = wait_until(lambda sku=sku, up_to=up_to: send(sku, up_to))
            assert call["state"] == "done", call
            reported[sku] += call["result"]["delivered"]
        for delivery in supplier.deliveries():
            delivered[delivery["sku"]] += delivery["quantity"]
        stocked = dict(Product.objects.filter(sku__in=reported).values_list("sku", "available"))

        assert not faults.ended
        assert [len(ids) for ids in told.values()] == [1] * 2 * PRODUCTS * len(plan)
        assert Operation.objects.filter(kind="celery:inventory.restock").count() == len(told)
        assert len(supplier.deliveries()) == len(told), "a call has not ordered exactly once"
        assert stocked == delivered == reported
        assert min(stocked.values()) >= 20
        wait_until(lambda: {sku: manager.for_sale(sku) for sku in stocked} == stocked, every=0.5)


@pytest.mark.new_database
@pytest.mark.short_timeouts
def test_each_request_is_one_call_and_each_delivery_is_stocked_once(platform):
    restock_during_faults(platform.stack, platform.server, rounds=5 if IS_CHAOS else 1)


@pytest.mark.short_timeouts
@pytest.mark.parametrize(
    ("guard", "damage"),
    [("key", "has become several calls"), ("supplier key", "has not ordered exactly once")],
)
def test_without_a_guard_the_damage_is_found(stack, guard, damage):
    remove_guards(stack, guard)
    with pytest.raises(AssertionError, match=damage):
        restock_during_faults(stack, stack.lab.broker)
