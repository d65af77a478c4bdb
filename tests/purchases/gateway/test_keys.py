"""Blocking an idempotency key, so that nothing can be charged under it."""

import pytest

from purchases import gateway
from tests.purchases import payments
from tests.purchases.gateway.calls import KEY, OPERATION, a_minute_ago, block_key, charge
from tests.sandbox.process import SandboxProcess

pytestmark = pytest.mark.slow


def test_nothing_can_be_charged_under_a_blocked_key(sandbox: SandboxProcess) -> None:
    """A worker that was paused before it sent the charge cannot charge later."""
    assert block_key() == "blocked"
    assert block_key() == "blocked"

    with pytest.raises(gateway.KeyMismatch):
        charge()

    assert sandbox.charges() == []
    found = payments.find_charges(OPERATION, a_minute_ago())
    assert [(each.key, each.status) for each in found] == [(KEY, "cancelled")]


@pytest.mark.parametrize("method", ["pm_card_visa", "pm_card_chargeDeclined"])
def test_a_key_with_a_charge_is_not_blocked(sandbox: SandboxProcess, method: str) -> None:
    sandbox.post(
        "/payment_intents",
        KEY,
        amount="1250",
        currency="eur",
        confirm="true",
        payment_method=method,
    )
    assert block_key() == "already_used"
    assert len(sandbox.charges()) == 1


def test_a_key_whose_charge_failed_is_already_used(sandbox: SandboxProcess) -> None:
    sandbox.faults(gateway={"mode": "error", "count": 1})
    with pytest.raises(gateway.GatewayUnavailable):
        charge()
    assert block_key() == "already_used"
    assert payments.find_charges(OPERATION, a_minute_ago()) == []


@pytest.mark.parametrize("mode", ["error", "drop_reply"])
def test_a_failed_block_can_be_repeated(sandbox: SandboxProcess, mode: str) -> None:
    """A block whose failure Stripe has stored also uses the key."""
    sandbox.faults(gateway={"mode": mode, "count": 1})
    with pytest.raises(gateway.GatewayUnavailable):
        block_key()

    assert block_key() == "blocked"

    with pytest.raises(gateway.KeyMismatch):
        charge()
    assert sandbox.charges() == []
    assert {each.status for each in payments.find_charges(OPERATION, a_minute_ago())} <= {
        "cancelled"
    }


def test_a_repeated_block_cancels_what_the_first_one_could_not(sandbox: SandboxProcess) -> None:
    # With this seed the first call (create) succeeds and the second (cancel) fails.
    sandbox.faults(gateway={"mode": "error", "ratio": 0.5, "seed": 0})
    with pytest.raises(gateway.GatewayUnavailable):
        block_key()
    sandbox.faults()
    found = payments.find_charges(OPERATION, a_minute_ago())
    assert [each.status for each in found] == ["requires_payment_method"]

    assert block_key() == "blocked"

    assert gateway.retrieve(found[0].id).status == "cancelled"
