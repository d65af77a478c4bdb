"""A purchase changes the cached product, inventory and purchase."""

from datetime import timedelta
from functools import partial
from typing import Any

import httpx
import pytest
from django.contrib.auth.models import User

from inventory.caches import INVENTORY, PRODUCT
from operations.formats.names import COMPENSATION_SUFFIX
from operations.http import tokens
from purchases.caches import PURCHASE
from tests.lab.processes import Stack
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.purchases.market import KIND, SKU, Market
from tests.sandbox.controls import SandboxControls

pytestmark = pytest.mark.slow


def seen(market: Market, id: Any = None) -> tuple[Any, ...]:
    """The cached pieces of the product, items of the customer, and state of the purchase."""
    product, inventory = PRODUCT.get(sku=SKU), INVENTORY.get(owner=market.customer)
    assert product is not None
    assert inventory is not None
    state = None
    if id is not None:
        profile = PURCHASE.get(owner=market.customer, id=market.purchase(id).pk)
        assert profile is not None
        state = profile["state"]
    return product["available"], len(inventory["items"]), state


def test_each_step_of_a_purchase_is_seen_at_once(
    market: Market, cache_server: ValkeyServer
) -> None:
    """Reserved, then confirmed, also when the gateway fails in between."""
    assert seen(market) == (10, 0, None)
    market.sandbox.faults(gateway={"mode": "error", "count": 1})
    id = market.order(quantity=3)
    market.attempt(id)
    assert seen(market, id) == (7, 0, "reserved")
    market.work(id)
    assert seen(market, id) == (7, 1, "confirmed")


def test_a_declined_purchase_is_seen_at_once(market: Market, cache_server: ValkeyServer) -> None:
    assert seen(market) == (10, 0, None)
    id = market.order(quantity=3, payment_method="pm_card_chargeDeclined")
    market.work(id)
    assert seen(market, id) == (10, 0, "released")


def test_a_discarded_purchase_is_seen_at_once(market: Market, cache_server: ValkeyServer) -> None:
    """After its compensation."""
    market.sandbox.faults(gateway={"mode": "error"})
    id = market.order(quantity=3)
    market.work(id)
    assert seen(market, id) == (7, 0, "reserved")
    market.sandbox.faults()
    compensation = market.discard(id)
    market.work(compensation, KIND + COMPENSATION_SUFFIX)
    assert seen(market, id) == (10, 0, "released")


def test_purchases_are_cached_for_each_owner(market: Market, cache_server: ValkeyServer) -> None:
    """The cache key contains the owner."""
    operation = market.buy()
    id = market.purchase(operation.pk).pk
    other = User.objects.create(username="other").pk
    assert PURCHASE.get(owner=market.customer, id=id) is not None
    assert PURCHASE.get(owner=other, id=id) is None


def test_a_cached_purchase_has_the_fields_of_its_revision(
    market: Market, cache_server: ValkeyServer
) -> None:
    """If you change the fields, raise the ``revision`` of the cache entry too."""
    id = market.purchase(market.buy().pk).pk
    profile = PURCHASE.get(owner=market.customer, id=id)
    assert profile is not None
    assert (PURCHASE.keys.prefix, sorted(profile)) == (
        "purchase@1",
        ["amount", "created_at", "currency", "id", "quantity", "sku", "state", "version"],
    )


@pytest.mark.release
def test_clients_read_the_new_state_after_done(stack: Stack) -> None:
    """Over HTTP, with all values cached before. They are deleted from the cache shortly
    after the operation is `done`, so the test waits for at most a second."""
    stack.start()
    market = Market.opened(SandboxControls(stack.sandbox_url))
    token = tokens.issue(User.objects.get(pk=market.customer), "test", timedelta(hours=1))
    with httpx.Client(
        base_url=f"{stack.api_url}/api/v1/",
        headers={"Authorization": f"Bearer {token}"},
        timeout=120,
        trust_env=False,
    ) as client:

        def told() -> tuple[int, int, int]:
            product = client.get(f"products/{SKU}").json()["available"]
            listed = client.get("products").json()["results"][0]["available"]
            items = client.get("inventory").json()["items"]
            return product, listed, items[0]["quantity"] if items else 0

        def bought(key: str) -> Any:
            """The purchase, once it is done."""
            made = client.post("purchases", json={"sku": SKU}, headers={"Idempotency-Key": key})
            operation = client.get(f"operations/{made.json()['id']}").json()
            return operation["result"]["purchase_id"] if operation["state"] == "done" else None

        for number in range(1, 4):
            assert told() == (11 - number, 11 - number, number - 1)
            purchase = wait_until(partial(bought, f"key-{number}"))
            expected = (10 - number, 10 - number, number)
            wait_until(lambda: told() == expected)  # noqa: B023  (asked at once)
            assert client.get(f"purchases/{purchase}").json()["state"] == "confirmed"
