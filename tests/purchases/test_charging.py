"""Charging a purchase exactly once, whatever happens to the gateway and to earlier attempts."""

import pytest

from operations.models import DeadLetter
from operations.running.attempts import DeliveryOutcome
from purchases import gateway
from purchases.models import Purchase
from tests.purchases import payments
from tests.purchases.market import PRICE, Market, error_code

pytestmark = pytest.mark.slow


def test_a_charge_whose_answer_was_lost_is_found(market: Market) -> None:
    """There is no second charge."""
    market.sandbox.faults(gateway={"mode": "drop_reply", "count": 1})

    operation = market.buy()

    assert (operation.state, operation.attempts) == ("done", 2)
    assert market.ledger() == [(f"{operation.pk}:1", PRICE, "succeeded")]
    assert market.agrees()


def test_a_decline_whose_answer_was_lost_is_found(market: Market) -> None:
    """The card is declined only once."""
    market.sandbox.faults(gateway={"mode": "drop_reply", "count": 1})

    operation = market.buy(payment_method="pm_card_chargeDeclined")

    assert (operation.state, error_code(operation)) == ("failed", "payment_declined")
    assert [status for *_, status in market.ledger()] == ["declined"]
    assert market.agrees()


@pytest.mark.parametrize(
    ("meanwhile", "code"),
    [
        ("partly refunded", ""),
        ("refunded", "payment_refunded"),
        ("disputed", "payment_disputed"),
        ("cancelled", "payment_declined"),
    ],
)
def test_what_became_of_a_charge_whose_answer_was_lost_decides(
    market: Market, meanwhile: str, code: str
) -> None:
    """The table "States of a payment" in purchases/README.md has all cases."""
    market.sandbox.faults(gateway={"mode": "drop_reply", "count": 1})
    cancelled = meanwhile == "cancelled"  # possible only while it waits for the customer
    id = market.order(
        payment_method="pm_card_authenticationRequired" if cancelled else "pm_card_visa"
    )
    assert market.attempt(id) == DeliveryOutcome.RETRY
    [charge] = payments.find_charges(str(id), market.purchase(id).created_at)
    match meanwhile:
        case "disputed":
            market.sandbox.dispute(f"{id}:1")
        case "cancelled":
            gateway.cancel(charge.id)
        case _:
            part = {"amount": "100"} if meanwhile == "partly refunded" else {}
            market.sandbox.post("/refunds", payment_intent=charge.id, **part).raise_for_status()

    operation = market.work(id)

    if code:
        assert (operation.state, error_code(operation)) == ("failed", code)
        assert market.stock() == (10, 0)
    else:
        assert operation.state == "done"
        assert market.stock() == (9, 0)


def test_after_a_stored_failure_the_next_key_is_used(market: Market) -> None:
    """For the same PaymentIntent."""
    market.sandbox.faults(gateway={"mode": "error", "count": 1, "creates": False})

    operation = market.buy()

    assert operation.state == "done"
    assert market.ledger() == [(f"{operation.pk}:2", PRICE, "succeeded")]
    assert len(market.sandbox.get("/payment_intents").json()["data"]) == 1
    assert market.agrees()


@pytest.mark.req("B6")
def test_a_gateway_that_keeps_failing_causes_a_dead_letter(
    market: Market,
) -> None:
    """Its pieces stay reserved until it is replayed."""
    market.sandbox.faults(gateway={"mode": "error", "reads": True})

    operation = market.buy(quantity=2)

    assert (operation.state, operation.attempts) == ("dead", 5)
    letter = DeadLetter.objects.get(operation=operation)
    assert (letter.category, letter.dependency) == ("dependency", "payments")
    assert market.stock() == (10, 2)
    market.sandbox.faults()
    market.replay(operation.pk)
    assert market.work(operation.pk).state == "done"
    assert len(market.ledger()) == 1
    assert market.agrees()


def test_an_attempt_waits_for_a_request_in_progress(market, shared_sandbox):
    """With the same key, and without counting the attempt."""
    id = market.order()
    with shared_sandbox.request_in_progress(f"{id}:1"):
        assert market.attempt(id) == DeliveryOutcome.DEFERRED

    assert market.work(id).state == "done"
    assert market.ledger() == [(f"{id}:1", PRICE, "succeeded")]
    assert market.agrees()


def test_a_declined_payment_is_cancelled_before_its_items_are_released(market):
    """A browser that has its client secret could still pay it."""
    id = market.buy(payment_method="pm_card_chargeDeclined").pk
    assert gateway.retrieve(market.purchase(id).charge).status == "cancelled"


def test_a_charge_under_a_forgotten_key_is_found_by_its_id(market: Market) -> None:
    """So there is no second charge."""
    market.sandbox.faults(gateway={"mode": "drop_reply", "count": 1})
    id = market.order()
    assert market.attempt(id) == DeliveryOutcome.RETRY
    market.sandbox.forget_keys()
    assert market.work(id).state == "done"
    assert market.ledger() == [(f"{id}:1", PRICE, "succeeded")]
    assert market.agrees()


def test_a_charge_of_another_amount_is_never_accepted(market: Market) -> None:
    """It is treated as a bug."""
    market.sandbox.faults(gateway={"mode": "drop_reply", "count": 1})
    id = market.order()
    assert market.attempt(id) == DeliveryOutcome.RETRY
    Purchase.objects.update(amount=PRICE + 1)

    operation = market.work(id)

    assert operation.state == "dead"
    letter = DeadLetter.objects.get(operation=operation)
    assert (letter.category, letter.error_type) == ("bug", "WrongCharge")
    assert market.purchase(id).state == "reserved"
