"""Stripe's events at the webhook."""

import pytest
from django.db import OperationalError, connection
from pytest_django import Settings

from operations.formats.choices import Category
from operations.models import DeadLetter, Operation
from operations.testing import drain
from purchases.models import Purchase, PurchaseState
from tests.inventory.shop_tasks import EVENT
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until
from tests.purchases.market import Market, settle_down
from tests.purchases.stripe_events import ADDRESS, SECRET, an_event, send, signed
from tests.sandbox.controls import SandboxControls


@pytest.fixture
def _secret(settings: Settings) -> None:
    """The secret is being changed, so there are two."""
    settings.STRIPE_WEBHOOK_SECRETS = f"whsec_next, {SECRET}"


@pytest.mark.django_db
@pytest.mark.usefixtures("broker", "_secret")
class TestTheEndpoint:
    def test_it_stores_an_event_once(self) -> None:
        body = an_event()
        for secret in (SECRET, "whsec_next"):
            answer = send(body, signed(body, secret))
            assert (answer.status_code, answer.json()) == (200, {"stored": True})
        stored = Operation.objects.get()
        assert (stored.kind, stored.owner, stored.scope) == (EVENT, None, "stripe")
        assert stored.payload["kwargs"] == {"type": "payment_intent.succeeded", "charge": "pi_1"}

    def test_events_have_no_quota(self, settings: Settings) -> None:
        settings.SEKALI_OWNER_OPEN = 1
        for body in (an_event(event="evt_1"), an_event(event="evt_2")):
            assert send(body, signed(body)).status_code == 200
        assert Operation.objects.count() == 2

    def test_it_refuses_what_stripe_has_not_signed_just_now(self) -> None:
        for signature in (
            "",
            "t=,v1=",
            "t=1,v1=ü",
            signed(an_event(), "whsec_of_somebody"),
            signed(an_event("charge.refunded")),
            signed(an_event(), age=301),
            signed(an_event()).replace("v1=", "v0="),
        ):
            assert send(an_event(), signature).status_code == 400, signature
        assert not Operation.objects.exists()

    def test_a_signed_body_that_is_no_event_is_refused(self) -> None:
        for body in ("", "[]", "{}", '{"id": "evt_1", "type": 1, "data": {"object": {}}}'):
            assert send(body, signed(body)).status_code == 400

    @pytest.mark.parametrize(
        "body",
        [
            an_event("customer.created", object="customer", id="cus_1"),
            an_event("charge.succeeded", object="charge", payment_intent="pi_1"),
            an_event("charge.refunded", object="charge", id="ch_without_an_intent"),
        ],
    )
    def test_other_events_are_answered_and_not_stored(self, body: str) -> None:
        assert send(body, signed(body)).json() == {"stored": False}
        assert not Operation.objects.exists()

    def test_without_a_secret_nothing_is_believed(self, settings: Settings) -> None:
        settings.STRIPE_WEBHOOK_SECRETS = ""
        assert send(an_event(), signed(an_event(), " ")).status_code == 400


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("broker", "_secret")
def test_the_first_event_after_a_restart_of_the_database_is_stored() -> None:
    with connection.cursor() as cursor, pytest.raises(OperationalError):
        cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
    assert send(an_event(), signed(an_event())).status_code == 200


@pytest.mark.usefixtures("_secret")
@pytest.mark.parametrize("type", ["refund.failed", "refund.updated"])
def test_the_event_of_a_failed_refund_reaches_an_operator(market: Market, type: str) -> None:
    charge = market.purchase(market.buy(payment_method="pm_card_refundFail").pk).charge
    market.sandbox.post("/refunds", payment_intent=charge)
    body = an_event(type, object="refund", payment_intent=charge)

    assert send(body, signed(body)).json() == {"stored": True}
    drain()

    assert DeadLetter.objects.get().error_type == "RefundFailed"


@pytest.mark.release
def test_what_stripe_reports_is_compared_at_once(stack: Stack, sandbox: SandboxControls) -> None:
    """In any order, late and repeated. Nothing waits for the next reconciliation."""
    stack.env["STRIPE_WEBHOOK_SECRETS"] = "whsec_next,whsec_sandbox"
    stack.start().add_celery_worker()
    sandbox.webhook(f"{stack.api_url}{ADDRESS}", copies=2, delay_s=1, newest_first=True)
    market = Market.opened(sandbox)
    ids = [market.order(publish=True) for _ in range(3)]
    ids.append(market.order(publish=True, payment_method="pm_card_chargeDeclined"))
    assert settle_down(*ids) == ["done", "done", "done", "failed"]
    good, refunded, disputed, failed = ids

    sandbox.post("/refunds", payment_intent=market.purchase(refunded).charge)
    sandbox.dispute(market.purchase(disputed).charge_key)
    sandbox.pay(f"{failed}:late", **{"metadata[operation_id]": str(failed)})

    wait_until(lambda: market.ledger()[-1][2] == "refunded", message="not repaired")
    wait_until(lambda: {event["answer"] for event in sandbox.events()} == {200})
    stored = Operation.objects.filter(kind=EVENT)
    settle_down(*stored.values_list("pk", flat=True))
    assert stored.count() == len(sandbox.events())
    drifts = DeadLetter.objects.filter(category=Category.DRIFT)
    found = dict(drifts.values_list("headers__subject", "message"))
    assert found == {
        str(refunded): f"{market.purchase(refunded).charge} is refunded.",
        str(disputed): f"{market.purchase(disputed).charge} is disputed.",
    }
    assert market.purchase(good).state == PurchaseState.CONFIRMED
    assert Purchase.objects.count() == 4
