"""The sandbox reports what happens to payments, as Stripe does."""

import pytest

from tests.lab.waiting import wait_until
from tests.sandbox.canned import Canned, Seen, canned_server
from tests.sandbox.process import SandboxProcess

pytestmark = pytest.mark.slow


def types(sandbox: SandboxProcess) -> list[str]:
    return [event["type"] for event in sandbox.events()]


def test_an_event_is_sent_until_it_is_accepted(sandbox: SandboxProcess) -> None:
    """Also after a restart of the sandbox."""
    answers: list[int] = []

    def answer(_: Seen) -> Canned:
        answers.append(200 if len(answers) > 3 else 500)
        return Canned(answers[-1])

    with canned_server(answer) as webhook:
        sandbox.webhook(webhook.url)
        sandbox.pay("k")
        wait_until(lambda: len(answers) >= 2, message="no event arrives")
        sandbox.process.kill()
        sandbox.process.start()
        wait_until(lambda: {event["answer"] for event in sandbox.events()} == {200})

    assert types(sandbox) == ["payment_intent.created", "payment_intent.succeeded"]
    assert all(seen.headers["Stripe-Signature"].startswith("t=") for seen in webhook.seen)


def test_each_change_has_its_event(sandbox: SandboxProcess, lab) -> None:
    sandbox.webhook(f"http://127.0.0.1:{lab.port()}")
    waiting = sandbox.pay(None, payment_method="pm_usBankAccount_processing").json()
    sandbox.post(f"/payment_intents/{waiting['id']}/cancel")
    sandbox.pay(None, payment_method="pm_card_chargeDeclined")
    paid = sandbox.pay("k").json()
    sandbox.post("/refunds", payment_intent=paid["id"], amount="1")
    sandbox.decide_refund("failed")
    sandbox.dispute("k")

    created = "payment_intent.created"
    assert types(sandbox) == [
        *(created, "payment_intent.processing", "payment_intent.canceled"),
        *(created, "payment_intent.payment_failed"),
        *(created, "payment_intent.succeeded", "charge.refunded", "refund.created"),
        *("refund.updated", "refund.failed", "charge.dispute.created"),
    ]


def test_without_a_webhook_there_are_no_events(sandbox: SandboxProcess) -> None:
    sandbox.pay("k")
    assert sandbox.events() == []
