"""Discarding a dead purchase: refund, release, and no later charge."""

import random
import uuid
from datetime import timedelta

import pytest

from operations.models import DeadLetter, Operation
from operations.operators.dead_letters import payload_edit, review
from operations.running.attempts import DeliveryOutcome
from purchases import gateway
from tests.lab.accepting import operator
from tests.purchases import payments
from tests.purchases.market import COMPENSATION, PRICE, Market
from tests.purchases.reconciliation.runs import open_drifts, run

pytestmark = pytest.mark.slow


@pytest.fixture
def unpaid(market: Market) -> uuid.UUID:
    """A dead purchase whose PaymentIntent could not be confirmed."""
    market.sandbox.faults(gateway={"mode": "error", "creates": False})
    operation = market.buy(quantity=2)
    market.sandbox.faults()
    assert operation.state == "dead"
    return operation.pk


@pytest.fixture
def paid(market: Market) -> uuid.UUID:
    return market.paid_and_dead(quantity=2)


def assert_undone(market: Market, id: uuid.UUID, state: str) -> None:
    """Check that the purchase is undone and that nothing stays reserved."""
    assert Operation.objects.get(pk=id).state == "cancelled"
    assert DeadLetter.objects.get(operation_id=id).state == "discarded"
    assert market.purchase(id).state == state
    assert market.stock() == (10, 0)
    assert market.agrees()


def test_what_was_not_charged_is_only_released(market: Market, unpaid: uuid.UUID) -> None:
    compensation = market.work(market.discard(unpaid), COMPENSATION)

    assert (compensation.state, compensation.result) == ("done", {"refunded": False})
    assert market.ledger() == []
    assert_undone(market, unpaid, "released")


def test_what_was_charged_is_refunded(market: Market, paid: uuid.UUID) -> None:
    compensation = market.work(market.discard(paid), COMPENSATION)

    assert compensation.result == {"refunded": True}
    assert market.ledger() == [(f"{paid}:1", 2 * PRICE, "refunded")]
    assert_undone(market, paid, "refunded")


def test_a_paused_worker_cannot_charge_later(market: Market, unpaid: uuid.UUID) -> None:
    """Under any key, because its PaymentIntent is cancelled."""
    market.work(market.discard(unpaid), COMPENSATION)

    assert gateway.confirm(f"{unpaid}:late", market.purchase(unpaid).charge).status == "cancelled"

    assert market.ledger() == []


def test_without_cancelling_the_paused_worker_charges(
    market: Market, unpaid: uuid.UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The control of the test above."""
    monkeypatch.setattr("purchases.compensation.undo_charge", lambda _: False)
    market.work(market.discard(unpaid), COMPENSATION)

    gateway.confirm(f"{unpaid}:late", market.purchase(unpaid).charge)

    with pytest.raises(AssertionError):
        market.agrees()


@pytest.mark.parametrize("mode", ["drop_reply", "error"])
@pytest.mark.parametrize("call", ["find", "refund"])
def test_a_refund_is_made_once_whichever_call_fails(
    market: Market, paid: uuid.UUID, mode: str, call: str
) -> None:
    """Also when the answer to the refund is lost."""
    id = market.discard(paid)
    fail_call(market, 2 if call == "find" else 3, mode)
    assert market.attempt(id, COMPENSATION) == DeliveryOutcome.RETRY
    was_made = (mode, call) == ("drop_reply", "refund")
    assert [status for *_, status in market.ledger()] == ["refunded" if was_made else "succeeded"]
    market.sandbox.faults()

    assert market.work(id, COMPENSATION).state == "done"
    assert refunds(market, paid) == [2 * PRICE]
    assert_undone(market, paid, "refunded")


@pytest.mark.parametrize("mode", ["drop_reply", "error"])
@pytest.mark.parametrize("call", ["retrieve", "cancel"])
def test_a_payment_is_cancelled_whichever_call_fails(
    market: Market, unpaid: uuid.UUID, mode: str, call: str
) -> None:
    """Nothing can be charged afterwards."""
    id = market.discard(unpaid)
    fail_call(market, ["retrieve", "cancel"].index(call) + 1, mode)
    assert market.attempt(id, COMPENSATION) == DeliveryOutcome.RETRY
    market.sandbox.faults()

    assert market.work(id, COMPENSATION).state == "done"
    gateway.confirm(f"{unpaid}:late", market.purchase(unpaid).charge)
    assert market.ledger() == []
    assert_undone(market, unpaid, "released")


def test_a_consumed_refund_key_is_skipped(market: Market, paid: uuid.UUID) -> None:
    """The gateway stored a failure under the first one."""
    id = market.discard(paid)
    market.sandbox.faults(gateway={"mode": "error", "count": 1})
    assert market.attempt(id, COMPENSATION) == DeliveryOutcome.RETRY
    assert market.ledger()[0][2] == "succeeded"

    assert market.work(id, COMPENSATION).state == "done"
    assert refunds(market, paid) == [2 * PRICE]
    assert_undone(market, paid, "refunded")


def test_a_manual_refund_is_not_repeated(market: Market, paid: uuid.UUID) -> None:
    gateway.refund(
        "by hand", payments.find_charges(str(paid), market.purchase(paid).created_at)[0].id
    )

    compensation = market.work(market.discard(paid), COMPENSATION)

    assert compensation.result == {"refunded": True}
    assert refunds(market, paid) == [2 * PRICE]
    assert_undone(market, paid, "refunded")


def test_a_disputed_charge_does_not_keep_the_compensation_from_ending(
    market: Market, paid: uuid.UUID
) -> None:
    """The bank decides about the money. An operator is told, once."""
    market.sandbox.dispute(f"{paid}:1")

    compensation = market.work(market.discard(paid), COMPENSATION)

    assert (compensation.state, compensation.result) == ("done", {"refunded": False})
    assert DeadLetter.objects.get(operation_id=paid).state == "discarded"
    assert market.purchase(paid).state == "released"
    assert market.stock() == (10, 0)
    assert open_drifts() == ["NotRefunded"]
    assert run(market)["reported"] == 0


def test_the_rest_of_a_partly_refunded_charge_is_refunded(market: Market, paid: uuid.UUID) -> None:
    [charge] = payments.find_charges(str(paid), market.purchase(paid).created_at)
    market.sandbox.post("/refunds", payment_intent=charge.id, amount="100").raise_for_status()

    market.work(market.discard(paid), COMPENSATION)

    assert refunds(market, paid) == [2 * PRICE - 100, 100]
    assert_undone(market, paid, "refunded")


def test_every_charge_of_the_purchase_is_refunded(market: Market, paid: uuid.UUID) -> None:
    """Reconciliation finds an unexpected second one."""
    payments.charge("stray", str(paid), 2 * PRICE, "eur", "pm_card_visa")
    market.sandbox.forget_keys()

    assert market.work(market.discard(paid), COMPENSATION).state == "done"

    assert run(market)["repaired"] == 1
    assert [status for *_, status in market.ledger()] == ["refunded", "refunded"]
    assert_undone(market, paid, "refunded")


def test_a_payment_that_waits_for_the_customer_is_cancelled(market: Market) -> None:
    """So the customer cannot confirm it later."""
    id = market.paid_and_dead(payment_method="pm_card_authenticationRequired")

    market.work(market.discard(id), COMPENSATION)

    assert gateway.retrieve(market.purchase(id).charge).status == "cancelled"
    assert_undone(market, id, "released")


def test_a_compensation_that_cannot_be_done_is_a_dead_letter_and_can_be_replayed(
    market: Market, paid: uuid.UUID
) -> None:
    """The purchase stays dead until it is undone."""
    market.sandbox.faults(gateway={"mode": "error", "reads": True})
    compensation = market.work(market.discard(paid), COMPENSATION)
    assert compensation.state == "dead"
    assert Operation.objects.get(pk=paid).state == "dead"
    assert market.stock() == (10, 2)
    market.sandbox.faults()

    market.replay(compensation.pk)

    assert market.work(compensation.pk, COMPENSATION).state == "done"
    assert_undone(market, paid, "refunded")


def test_a_dead_compensation_is_settled_by_hand(market: Market, paid: uuid.UUID) -> None:
    """The gateway refuses the refund for good, but the pieces become free."""
    market.sandbox.faults(gateway={"mode": "error", "reads": True})
    compensation = market.work(market.discard(paid), COMPENSATION)
    assert (compensation.state, market.stock()) == ("dead", (10, 2))
    letter = DeadLetter.objects.get(operation=compensation)
    payload = payload_edit.settled_by_hand(letter, "bank transfer 17")

    assert review.replay(letter, by=operator(), reason="done outside by hand", payload=payload)

    settled = market.work(compensation.pk, COMPENSATION)
    assert (settled.state, settled.payload["done_by_hand"]) == ("done", "bank transfer 17")
    assert Operation.objects.get(pk=paid).state == "cancelled"
    assert (market.purchase(paid).state, market.stock()) == ("refunded", (10, 0))
    market.sandbox.faults()
    assert run(market)["repaired"] == 0, "the customer would get the money twice"


def test_a_late_attempt_of_the_purchase_changes_nothing(market: Market, paid: uuid.UUID) -> None:
    """A message that arrives after the end."""
    id = market.discard(paid)
    assert market.attempt(paid) == DeliveryOutcome.DUPLICATE
    market.work(id, COMPENSATION)

    assert market.attempt(paid) == DeliveryOutcome.DUPLICATE
    assert market.attempt(id, COMPENSATION) == DeliveryOutcome.DUPLICATE
    assert_undone(market, paid, "refunded")


def refunds(market: Market, id: uuid.UUID) -> list[int]:
    """The refunded amounts of a purchase."""
    since = market.purchase(id).created_at - timedelta(minutes=1)
    found = []
    for charge in payments.find_charges(str(id), since):
        answer = market.sandbox.get("/refunds", payment_intent=charge.id)
        found += [refund["amount"] for refund in answer.json()["data"]]
    return found


def fail_call(market: Market, number: int, mode: str) -> None:
    """Let this call of the next attempt fail, and none before it."""
    for seed in range(1000):
        # The sandbox decides from the seed and the number of the call.
        hits = [random.Random(f"{seed}:{call}").random() < 0.5 for call in range(number)]
        if hits == [False] * (number - 1) + [True]:
            fault = {"mode": mode, "reads": True, "ratio": 0.5, "seed": seed}
            return market.sandbox.faults(gateway=fault)
    raise AssertionError("no such seed")
