"""Purchases follow what Stripe documents about errors, refunds, saved cards and amounts."""

from datetime import timedelta

import pytest

from inventory.models import Product
from operations.models import Operation
from purchases.reconciliation import reconcile
from tests.inventory.client import Api
from tests.lab.accepting import owner
from tests.lab.waiting import wait_until
from tests.purchases.market import COMPENSATION, SKU, error_code
from tests.purchases.reconciliation.runs import open_drifts, run

pytestmark = pytest.mark.slow


def statuses(market):
    return [status for *_, status in market.ledger()]


@pytest.mark.parametrize("delay", [0, 1])
@pytest.mark.parametrize("creates", [False, True])
def test_a_500_that_succeeds_later_charges_once(market, delay, creates):
    late = {"mode": "error_then_succeed", "delay_s": delay, "count": 1, "creates": creates}
    market.sandbox.faults(gateway=late)
    assert market.buy().state == "done"

    # Late requests are completed in order, so this one comes last.
    market.sandbox.faults(gateway=late)
    assert market.sandbox.pay("last", payment_method="pm_card_chargeDeclined").status_code == 500
    wait_until(lambda: "declined" in statuses(market))

    assert statuses(market) == ["succeeded", "declined"]
    assert market.agrees()


def test_reconciliation_looks_back(market):
    id = market.buy().pk
    assert reconcile(seconds=30, min_age=timedelta(0))["reported"] == 0
    market.sandbox.dispute(f"{id}:1")

    reported = [reconcile(seconds=0, min_age=timedelta(0))["reported"] for _ in range(3)]

    assert (reported, open_drifts()) == ([1, 0, 0], ["DoneButNotPaid"])


@pytest.mark.new_database
def test_the_cost_of_a_refund_does_not_depend_on_other_payments(market):
    def requests_to_discard(id):
        market.sandbox.faults(gateway={"mode": "slow", "reads": True})
        assert market.work(market.discard(id), COMPENSATION).result == {"refunded": True}
        return market.sandbox.http.get("/faults").json()["gateway"]["hits"]

    alone = requests_to_discard(market.paid_and_dead())
    id = market.paid_and_dead()
    for _ in range(101):
        market.sandbox.pay(None)

    assert requests_to_discard(id) == alone


@pytest.mark.parametrize(
    ("status", "state", "drifts"),
    [("succeeded", "refunded", []), ("failed", "released", ["RefundFailed"])],
)
def test_a_pending_refund_does_not_count(market, status, state, drifts):
    id = market.paid_and_dead(payment_method="pm_card_pendingRefund")
    compensation = market.discard(id)
    for _ in range(2):
        market.attempt(compensation, COMPENSATION)
    assert Operation.objects.get(pk=compensation).state == "pending"
    assert (market.purchase(id).state, statuses(market)) == ("reserved", ["succeeded"])

    market.sandbox.decide_refund(status)

    assert market.work(compensation, COMPENSATION).result == {"refunded": state == "refunded"}
    assert (market.purchase(id).state, open_drifts()) == (state, drifts)
    assert market.stock() == (10, 0)
    assert len(market.sandbox.get("/refunds").json()["data"]) == 1


def test_a_refund_that_fails_after_it_succeeded_reaches_an_operator(market):
    id = market.paid_and_dead()
    market.work(market.discard(id), COMPENSATION)
    assert run(market)["reported"] == 0

    market.sandbox.decide_refund("failed")

    assert run(market)["repaired"] == 0
    assert (open_drifts(), market.purchase(id).state) == (["RefundFailed"], "released")


def test_only_its_owner_can_use_a_saved_card(market):
    card = market.sandbox.post("/payment_methods", **{"card[token]": "tok_visa"}).json()["id"]
    assert market.buy(payment_method=card, save_card=True).state == "done"
    assert market.sandbox.pay(None, payment_method=card).status_code == 400
    assert market.buy(payment_method=card).state == "done"

    market.customer = owner("another")

    for save_card in (False, True):
        refused = market.buy(payment_method=card, save_card=save_card)
        assert error_code(refused) == "payment_rejected"
    assert market.stock() == (8, 0)
    assert market.agrees()


@pytest.mark.usefixtures("market", "cache_server")
@pytest.mark.parametrize("key", ["sk_live_1", "rk_live_1"])
def test_a_live_key_has_no_default_card(settings, key):
    settings.STRIPE_API_KEY = key
    api = Api("customer")

    response = api.post("purchases", {"sku": SKU})

    assert (response.status_code, list(response.json()["errors"])) == (400, ["payment_method"])
    assert api.post("purchases", {"sku": SKU, "payment_method": "pm_1"}).status_code == 202


def test_an_amount_is_charged_correctly_or_refused(market):
    expected = {
        (49, "eur"): "amount_too_small",
        (50, "eur"): 50,
        (30, "gbp"): 30,
        (1499, "czk"): "amount_too_small",  # Only the gateway knows this minimum.
        (999_999_999_999, "idr"): 999_999_999_999,
        (1_000_000_000_000, "idr"): "amount_too_large",
        (49, "jpy"): "amount_too_small",
        (500, "jpy"): 500,
        (500, "isk"): "currency_not_configured",
        (5000, "ugx"): "currency_not_configured",
    }
    found = {}
    for price, currency in expected:
        Product.objects.update(price_minor=price, currency=currency)
        found[price, currency] = error_code(market.buy()) or market.ledger()[-1][1]

    assert found == expected
    assert market.stock() == (6, 0)


def test_prices_that_are_confirmed_as_hundredths_are_charged_unchanged(market, settings):
    settings.STRIPE_ISK_UGX_IN_HUNDREDTHS = True
    for price, code in ((50_000, None), (501, "payment_rejected")):
        Product.objects.update(price_minor=price, currency="isk")
        assert error_code(market.buy()) == code

    assert [amount for _, amount, _ in market.ledger()] == [50_000]
