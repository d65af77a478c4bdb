"""A purchase over HTTP, with many repeated requests and a worker that dies."""

import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import httpx
import pytest
from django.contrib.auth.models import User
from django.db.models import Sum

from operations.http import tokens
from operations.models import IdempotencyRecord, Operation
from tests.lab.crash import Crash
from tests.lab.processes import Stack
from tests.lab.waiting import poll, wait_until
from tests.lab.without_tls import WITHOUT_TLS
from tests.purchases.market import PRICE, SKU, Market
from tests.sandbox.controls import SandboxControls

pytestmark = pytest.mark.slow


@pytest.mark.req("F2", "G2")
def test_one_purchase_one_effect(stack: Stack) -> None:
    """Ten requests to two APIs make one purchase."""
    crash = Crash(stack)
    stack.start(apis=2, workers=0)
    stack.add_worker(concurrency=3)
    sandbox = SandboxControls(stack.sandbox_url)
    market = Market.opened(sandbox)
    user = User.objects.get(pk=market.customer)
    token = tokens.issue(user, "test", timedelta(hours=1))
    headers = {"Authorization": f"Bearer {token}"}

    def post(index: int) -> httpx.Response:
        url = stack.api_urls[index % 2]
        sent = {**headers, "Idempotency-Key": "order-1"}
        body = {"sku": SKU, "quantity": 2}
        return httpx.post(
            f"{url}/api/v1/purchases", json=body, headers=sent, timeout=120, verify=WITHOUT_TLS
        )

    def get(path: str) -> httpx.Response:
        return httpx.get(f"{stack.api_url}{path}", headers=headers, timeout=120, verify=WITHOUT_TLS)

    crash.arm("purchase.answered")
    with ThreadPoolExecutor(10) as pool:
        answers = list(pool.map(post, range(10)))

    assert {answer.status_code for answer in answers} <= {200, 202}
    assert len({answer.json()["id"] for answer in answers}) == 1
    where = answers[0].headers["Location"]
    crash.wait("purchase.answered")
    operation = end_of(get, where)
    assert operation["state"] == "done"

    purchase = get(f"/api/v1/purchases/{operation['result']['purchase_id']}")
    assert purchase.json()["state"] == "confirmed"
    assert purchase.json()["amount"] == 2 * PRICE
    inventory = get("/api/v1/inventory")
    assert inventory.json()["items"] == [{"sku": SKU, "quantity": 2}]
    product = get(f"/api/v1/products/{SKU}")
    assert product.json()["available"] == 8
    again = post(0)
    assert (again.status_code, again.headers["Idempotent-Replayed"]) == (200, "true")
    assert again.json()["result"] == operation["result"]
    assert "Retry-After" not in again.headers
    assert Operation.objects.count() == 1
    assert IdempotencyRecord.objects.aggregate(sum=Sum("replays"))["sum"] == 10
    assert market.ledger() == [(f"{operation['id']}:1", 2 * PRICE, "succeeded")]
    assert market.agrees()

    stack.add_celery_worker()
    sync = httpx.post(
        f"{stack.api_url}/api/v1/inventory/sync",
        headers={
            **headers,
            "Idempotency-Key": secrets.token_hex(8),
            "If-Match": inventory.headers["ETag"],
        },
        timeout=120,
    )
    assert sync.status_code == 202, sync.text
    assert end_of(get, sync.headers["Location"])["state"] == "done"

    def items() -> dict[str, int]:
        return {item["sku"]: item["quantity"] for item in get("/api/v1/inventory").json()["items"]}

    # The cached inventory is deleted after the commit. Waiting for its TTL would prove nothing.
    poll(lambda: "sku-1" in items(), 30)
    assert items() == {SKU: 2, "sku-1": 1, "sku-scarce": 1}
    sandbox.close()


def end_of(get: Callable[[str], httpx.Response], where: str) -> dict[str, Any]:
    """The operation after its end."""

    def ended() -> dict[str, Any]:
        answer = get(where)
        assert answer.status_code == 200
        return {} if "Retry-After" in answer.headers else dict(answer.json())

    return wait_until(ended, message="it does not end")
