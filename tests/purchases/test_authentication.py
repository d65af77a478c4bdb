"""Purchases that wait for 3-D Secure or for the bank."""

from datetime import timedelta

import pytest
from django.db.models import F

from operations import testing
from operations.models import Operation
from purchases import gateway
from purchases.operations import purchase
from tests.inventory.client import Api
from tests.purchases.market import error_code
from tests.purchases.personal_data import everything_stored
from tests.purchases.stripe_events import SECRET, an_event, send, signed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cache_server")]


def waiting(market, card="pm_card_authenticationRequired"):
    id = market.order(payment_method=card)
    testing.drain()
    assert market.stock() == (10, 1)
    return id, market.purchase(id).charge


def outcome(id):
    operation = Operation.objects.get(pk=id)
    return error_code(operation) if operation.state == "failed" else operation.state


@pytest.mark.parametrize(("approve", "expected"), [(True, "done"), (False, "payment_declined")])
def test_the_owner_is_shown_what_to_do_and_polling_finds_the_result(market, approve, expected):
    id, _ = waiting(market)
    api = Api("customer")
    shown = api.get(f"operations/{id}").json()
    assert (shown["state"], shown["waiting"]["name"]) == ("pending", "authentication")
    url = shown["waiting"]["detail"]["url"].removeprefix("/api/v1/")
    assert Api("another").get(url).status_code == 404
    secret = api.get(url).json()["client_secret"]

    market.sandbox.authenticate(secret, approve=approve)
    testing.drain(skip_waits=True, crash=True)

    assert outcome(id) == expected
    assert api.get(url).status_code == 404
    assert secret not in everything_stored()
    assert market.agrees()


@pytest.mark.parametrize("card", ["pm_card_authenticationRequired", "pm_usBankAccount_processing"])
def test_an_event_ends_the_wait_only_if_the_gateway_agrees(market, settings, monkeypatch, card):
    settings.STRIPE_WEBHOOK_SECRETS = SECRET
    monkeypatch.setattr("purchases.payment._poll", lambda *_: None)
    id, intent = waiting(market, card)

    def report_success(event):
        body = an_event(event=event, object="payment_intent", id=intent)
        assert send(body, signed(body)).status_code == 200
        testing.drain()
        return outcome(id)

    assert report_success("evt_early") == "pending"
    market.sandbox.authenticate(f"{intent}_secret_sandbox")
    assert report_success("evt_true") == "done"
    assert market.agrees()


@pytest.mark.parametrize("expected", ["authentication_timeout", "cancelled"])
def test_a_time_out_or_a_cancellation_cancels_the_intent_and_releases_the_stock(market, expected):
    id, intent = waiting(market)
    if expected == "cancelled":
        assert purchase.get(id).cancel()

    testing.drain(time_out=True, crash=True)

    assert outcome(id) == expected
    assert (gateway.retrieve(intent).status, market.stock()) == ("cancelled", (10, 0))


def test_a_customer_who_finishes_at_the_last_moment_gets_the_items(market, monkeypatch):
    id, _ = waiting(market)
    cancel = gateway.cancel

    def cancel_too_late(intent):
        market.sandbox.authenticate(f"{intent}_secret_sandbox")
        return cancel(intent)

    monkeypatch.setattr(gateway, "cancel", cancel_too_late)
    testing.drain(time_out=True)

    assert outcome(id) == "done"
    assert market.agrees()


@pytest.mark.parametrize("card", ["pm_card_authenticationRequired", "pm_usBankAccount_processing"])
def test_an_outage_during_the_wait_uses_up_no_retry(market, card):
    id, intent = waiting(market, card)
    market.sandbox.faults(gateway={"mode": "error", "reads": True})
    for _ in range(6):
        testing.drain(skip_waits=True)
    assert Api("customer").get(f"purchases/{market.purchase(id).pk}/action").status_code == 503

    market.sandbox.faults()
    market.sandbox.authenticate(f"{intent}_secret_sandbox")
    testing.drain(skip_waits=True)

    assert outcome(id) == "done"


def test_a_payment_that_stays_processing_is_polled_less_and_less_often(market):
    id, _ = waiting(market, "pm_usBankAccount_processing")
    operation = Operation.objects.filter(pk=id)
    delays = []
    for older_by in (timedelta(), timedelta(hours=10), timedelta(days=10)):
        operation.update(created_at=F("created_at") - older_by, not_before=F("started_at"))
        testing.drain()
        row = operation.get()
        delays.append((row.not_before - row.started_at) / timedelta(hours=1))
    assert delays == pytest.approx([0, 1, 6], abs=0.1)
