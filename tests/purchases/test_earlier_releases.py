"""Purchases that earlier releases left open or dead end with exactly one charge.

Those releases created and confirmed a payment in one request, and stored its id only afterwards.
"""

from contextlib import suppress
from datetime import timedelta

import pytest
from django.db import transaction
from django.db.models import F
from django.db.models.functions import Now

from operations.models import Operation
from operations.running.attempts import DeliveryOutcome
from purchases import gateway, states
from purchases.models import Purchase
from tests.operations.operators.dead_letters.dead import die
from tests.purchases import payments
from tests.purchases.market import COMPENSATION, KIND, PRICE, SKU
from tests.purchases.reconciliation.runs import open_drifts, run
from tests.sandbox.process import sandbox_process

pytestmark = pytest.mark.slow


def reserved(market, key_number=1):
    id = market.order()
    with transaction.atomic():
        states.reserve(id, market.customer, SKU, 1, "pm_card_visa", epoch=1)
    Purchase.objects.filter(operation=id).update(two_requests=False, key_number=key_number)
    Operation.objects.filter(pk=id).update(effects_began=True)
    return id


def send(market, id, number=1, mode="ok"):
    market.sandbox.faults(gateway={"mode": mode})
    with suppress(gateway.GatewayError):
        payments.charge(f"{id}:{number}", str(id), PRICE, "eur", "pm_card_visa")
    market.sandbox.faults()


@pytest.mark.in_ci("*-True")
@pytest.mark.parametrize("forgotten", [False, True])
@pytest.mark.parametrize("ending", ["replay", "discard"])
def test_whatever_was_sent_there_is_one_charge_or_none(market, forgotten, ending):
    for sent in ([], ["drop_reply"], ["error"] * 5, ["error_then_succeed", "error"]):
        id = reserved(market, max(len(sent), 1))
        for number, mode in enumerate(sent, 1):
            send(market, id, number, mode)
        die(id, KIND)
        if forgotten:
            market.sandbox.forget_keys()

        if ending == "replay":
            market.replay(id)
            assert market.work(id).state == "done"
        else:
            assert market.work(market.discard(id), COMPENSATION).state == "done"
        if not sent:
            send(market, id)  # A paused worker of the earlier release continues.

        assert market.agrees()
        assert market.stock()[1] == 0


def test_a_500_that_succeeds_after_the_new_payment_is_refunded(market):
    id = reserved(market)
    send(market, id, mode="error")
    assert market.work(id).state == "done"
    market.sandbox.forget_keys(f"{id}:1")
    send(market, id)

    assert run(market)["repaired"] == 1

    assert market.ledger() == [(f"{id}:2", PRICE, "succeeded"), (f"{id}:1", PRICE, "refunded")]
    assert open_drifts() == []
    assert market.agrees()


@pytest.mark.parametrize("recorded", [True, False])
def test_a_charge_by_an_old_worker_between_two_attempts_is_found(market, recorded):
    """During a rolling deploy. A restore may have lost the record that it sent its key."""
    id = market.order()
    market.sandbox.faults(gateway={"mode": "error"})
    market.attempt(id)
    if recorded:
        Purchase.objects.update(key_sent_at=Now())
    send(market, id)

    assert market.work(id).state == "done"
    assert market.agrees()


def test_a_busy_shop_waits_for_the_search_and_does_not_list_everything(market, lab, settings):
    with sandbox_process(lab, "sandbox-search", 0) as market.sandbox:
        settings.STRIPE_API_BASE = market.sandbox.gateway_url
        paid, unpaid = reserved(market), reserved(market)
        send(market, paid)
        market.sandbox.forget_keys()
        for _ in range(101):
            market.sandbox.pay(None, confirm="false")

        assert market.work(paid).state == "done"
        assert market.attempt(unpaid) == DeliveryOutcome.DEFERRED
        Purchase.objects.update(key_sent_at=F("key_sent_at") - timedelta(hours=1))
        assert market.work(unpaid).state == "done"
        assert market.agrees()


@pytest.mark.parametrize(
    ("state", "drift"), [("confirmed", "ChargedTwice"), ("refunded", "NotRefunded")]
)
def test_what_an_operator_may_have_settled_before_the_upgrade_is_only_reported(
    market, state, drift
):
    operation = market.buy()
    operation.steps.all().delete()
    Purchase.objects.update(two_requests=False, state=state)
    if state == "confirmed":
        send(market, operation.pk, 2)
    else:
        Purchase.objects.update(charge="")

    assert (run(market)["repaired"], open_drifts()) == (0, [drift])
