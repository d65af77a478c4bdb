"""What the sandbox answers has the shape that Stripe's own library expects."""

from collections.abc import Iterator
from typing import Any

import pytest
import stripe

from deploy.sandbox.gateway.cards import CARDS
from deploy.sandbox.gateway.stripe_objects import API_VERSION
from tests.lab.waiting import wait_until
from tests.sandbox.canned import Canned, canned_server
from tests.sandbox.process import SandboxProcess
from tests.sandbox.stripe_types import differences

pytestmark = pytest.mark.slow

EXPANDED = {"expand[]": "latest_charge"}
CLASSES = {
    "payment_intent": stripe.PaymentIntent,
    "charge": stripe.Charge,
    "refund": stripe.Refund,
    "dispute": stripe.Dispute,
    "event": stripe.Event,
}


def all_shapes(sandbox: SandboxProcess) -> Iterator[dict[str, Any]]:
    """Objects and errors of each type, in each state."""
    for card in CARDS:
        paid = sandbox.pay(card, payment_method=card, **{**EXPANDED, "metadata[a]": "b"}).json()
        yield paid
    waiting = sandbox.pay(None, confirm="false").json()
    yield waiting
    cancelled = sandbox.post(
        f"/payment_intents/{waiting['id']}/cancel", None, cancellation_reason="duplicate"
    )
    yield cancelled.json()
    yield sandbox.post(f"/payment_intents/{waiting['id']}/cancel").json()
    yield sandbox.pay(None, amount="nothing").json()
    good = sandbox.pay("good").json()
    yield sandbox.post("/refunds", payment_intent=good["id"], amount="1", reason="duplicate").json()
    sandbox.dispute("good")
    yield sandbox.get(f"/payment_intents/{good['id']}", **EXPANDED).json()
    yield from sandbox.get("/refunds").json()["data"]


def test_each_object_is_one_of_stripe(sandbox: SandboxProcess) -> None:
    """Also inside of events."""
    with canned_server(Canned()) as webhook:
        sandbox.webhook(webhook.url)
        shapes = list(all_shapes(sandbox))
        events = sandbox.events()
        wait_until(lambda: len(webhook.seen) >= len(events), message="not all events are sent")

    for event in events:
        event.pop("answer")
        shapes += [event, event["data"]["object"]]
    found = {
        difference
        for shape in shapes
        for difference in (
            differences(shape["error"], stripe.ErrorObject, "error")
            if "error" in shape
            else differences(shape, CLASSES[shape["object"]], shape["object"])
        )
    }
    assert found == set()
    assert {shape["object"] for shape in shapes if "object" in shape} == set(CLASSES)


def test_it_has_the_version_that_the_library_asks_for() -> None:
    """After an update of the library, read Stripe's changelog, and then raise API_VERSION."""
    assert stripe.api_version == API_VERSION


@pytest.mark.parametrize(
    ("change", "difference"),
    [
        ({"colour": "red"}, "it.colour is unknown"),
        ({"amount": "1"}, "it.amount is '1'"),
        ({"status": "paid"}, "it.status is 'paid'"),
        ({"latest_charge": {"paid": 1}}, "it.latest_charge.paid is 1"),
    ],
)
def test_control_another_shape_is_found(change: dict[str, Any], difference: str) -> None:
    assert list(differences(change, stripe.PaymentIntent, "it")) == [difference]
