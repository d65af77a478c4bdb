"""Refunds."""

import pytest

from purchases import gateway
from tests.purchases.gateway.calls import OPERATION, charge, statuses
from tests.sandbox.process import SandboxProcess

pytestmark = pytest.mark.slow


def test_a_refund_is_made_once(sandbox: SandboxProcess) -> None:
    """Compensation may be repeated, under the same key or another."""
    made = charge()

    first = gateway.refund(f"{OPERATION}:refund:1", made.id)
    assert (first.status, first.amount, first.replayed) == ("succeeded", 1250, False)
    assert first.payment_intent == made.id

    for key in (f"{OPERATION}:refund:1", f"{OPERATION}:refund:2"):
        again = gateway.refund(key, made.id)
        assert (again.id, again.replayed) == (first.id, True)
    assert statuses(sandbox) == ["refunded"]
    assert gateway.retrieve(made.id).status == "refunded"


def test_a_failed_refund_is_tried_under_the_next_key(sandbox: SandboxProcess) -> None:
    made = charge()
    sandbox.faults(gateway={"mode": "error", "count": 1})
    with pytest.raises(gateway.GatewayUnavailable):
        gateway.refund("r:1", made.id)
    with pytest.raises(gateway.KeyConsumed):
        gateway.refund("r:1", made.id)
    assert gateway.refund("r:2", made.id).replayed is False
    assert statuses(sandbox) == ["refunded"]


def test_what_was_not_charged_cannot_be_refunded(sandbox: SandboxProcess) -> None:
    made = charge(payment_method="pm_usBankAccount_processing")
    with pytest.raises(gateway.Rejected):
        gateway.refund("r:1", made.id)
    with pytest.raises(gateway.Rejected):
        gateway.refund("r:2", "pi_nobody")


def test_a_disputed_charge_is_not_refundable(sandbox: SandboxProcess) -> None:
    made = charge()
    sandbox.dispute(made.key)
    with pytest.raises(gateway.NotRefundable):
        gateway.refund("r:1", made.id)
    assert gateway.retrieve(made.id).status == "disputed"
