"""The shop: syncs, reviews and Stripe's events, during faults.

During each fault, a new user syncs with ``If-Match`` and writes a review, and Stripe reports a late
payment for a purchase that was refused. Only that event can cause the refund, since reconciliation
doesn't run.
"""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from inventory.models import Product, Review
from inventory.user_inventory import UserInventory, read_inventory
from operations.models import Operation
from tests.failure_lab.faults import Faults, heal
from tests.failure_lab.run import drain
from tests.failure_lab.seed import IS_CHAOS, SEED
from tests.inventory.shop_tasks import EVENT, REVIEW, SYNC, Customer, add_role
from tests.lab.crash import Crash
from tests.lab.shifted_clock import ShiftedClock
from tests.lab.suites import in_ci_on
from tests.lab.waiting import PATIENCE, poll, wait_until
from tests.lab.without_guard.removal import remove_guards
from tests.purchases.market import Market, settle_down
from tests.sandbox.controls import SandboxControls

pytestmark = [pytest.mark.slow, pytest.mark.short_timeouts]

FAULTS = ("worker_child_killed", "worker_killed", "broker_wiped", "leases_killed", "cache_killed")
SETTINGS = {
    "STRIPE_WEBHOOK_SECRETS": "whsec_sandbox",
    "SEKALI_RECONCILE_INTERVAL": "10000000",
    "SEKALI_RETRY_BUDGET_FLOOR": "100",  # many of the few calls are retries
}


def sync_twice(customer):
    """Start two syncs that rely on the empty inventory. Return the ids by idempotency key."""

    def send(key):
        response = customer.sync(key, version=0)
        assert response.status_code in (200, 202, 412, 503), response.text
        return response.status_code != 503 and response.json()

    keys = "aabb"
    with ThreadPoolExecutor(len(keys)) as pool:
        calls = pool.map(lambda key: wait_until(lambda: send(key), every=0.5), keys)
        return {(key, call["id"]) for key, call in zip(keys, calls, strict=True) if "id" in call}


def review(customer):
    sku = Product.objects.get().sku
    wait_until(lambda: customer.review("review", sku).status_code == 201, every=0.5)


def run_during_faults(stack, broker, names):
    print(f"CHAOS_SEED={SEED}")  # noqa: T201  (shown when the test fails)
    chance = random.Random(SEED)
    stack.env |= SETTINGS
    clock = ShiftedClock(stack.directory / "clock")
    faults = Faults(stack, broker, Crash(stack), chance, clock, spared=1)
    stack.start(workers=0)
    add_role(stack, "worker")
    stack.add_celery_worker()
    with ExitStack() as clients:
        sandbox = clients.enter_context(closing(SandboxControls(stack.sandbox_url)))
        market = Market.opened(sandbox, pieces=len(names))
        refused = [market.order(payment_method="pm_card_chargeDeclined") for _ in names]
        assert set(settle_down(*refused)) == {"failed"}
        sandbox.webhook(f"{stack.api_url}/api/v1/stripe/events", copies=2)
        told = {}
        try:
            for name, purchase in zip(chance.sample(names, len(names)), refused, strict=True):
                customer = clients.enter_context(Customer(stack, f"user-{len(told)}"))
                customer.own_at_supplier(7)
                assert customer.pens() == 0  # fills the cache
                sandbox.faults(
                    supplier={"mode": "drop_reply", "count": 1, "delay_s": 1},
                    gateway={"mode": "slow", "delay_s": 0.5, "reads": True},
                )
                sandbox.pay(f"{purchase}:late", **{"metadata[operation_id]": str(purchase)})
                told[customer] = sync_twice(customer)
                poll(Operation.objects.filter(kind=EVENT, state="running").exists, 2)
                time.sleep(chance.uniform(0, 0.3))
                review(customer)
                getattr(faults, name)()
                review(customer)
        finally:
            sandbox.faults()
            heal(faults)

        def events_have_arrived():
            return {event["answer"] for event in sandbox.events()} == {200}

        for _ in ("payments", "their refunds"):
            wait_until(events_have_arrived, every=0.5)
            drain(2 * PATIENCE)

        assert not faults.ended
        for customer, ids in told.items():
            calls = Operation.objects.filter(kind=SYNC, owner=customer.user)
            assert len(calls) == len(ids) == len(dict(ids)), "a request has become several calls"
            ends = sorted(call.error["code"] if call.error else call.state for call in calls)
            assert ends in (["done"], ["done", "precondition_failed"]), "If-Match was ignored"
            assert read_inventory(customer.user.pk) == UserInventory(7, 1, {"pen": 7})
            assert customer.pens() == 7
            assert Operation.objects.get(kind=REVIEW, owner=customer.user).state == "done"
            assert Review.objects.get(owner=customer.user).verified is not None
        events = Operation.objects.filter(kind=EVENT).values_list("state", flat=True)
        assert list(events) == ["done"] * len(sandbox.events())
        late = [status for key, _, status in market.ledger() if key.endswith(":late")]
        assert late == ["refunded"] * len(names), "a late payment was kept"
        assert market.agrees()


@in_ci_on("redis")
@pytest.mark.new_database
def test_each_snapshot_is_applied_once_and_each_late_payment_is_refunded(platform):
    run_during_faults(platform.stack, platform.server, FAULTS * (5 if IS_CHAOS else 1))


@pytest.mark.release
@pytest.mark.parametrize(
    ("guard", "damage"),
    [("sync version", "If-Match was ignored"), ("event", "a late payment was kept")],
)
def test_without_a_guard_the_damage_is_found(stack, guard, damage):
    remove_guards(stack, guard)
    with pytest.raises(AssertionError, match=damage):
        run_during_faults(stack, stack.lab.broker, FAULTS[:2])
