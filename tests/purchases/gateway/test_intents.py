"""Charges under one idempotency key."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from purchases import gateway
from tests.purchases import payments
from tests.purchases.gateway.calls import KEY, OPERATION, a_minute_ago, block_key, charge, statuses
from tests.sandbox.process import SandboxProcess

pytestmark = pytest.mark.slow


def test_a_charge_is_made_under_its_key(sandbox: SandboxProcess) -> None:
    made = charge()

    assert made == gateway.Charge(
        id=made.id,
        operation_id=OPERATION,
        key=KEY,
        status="succeeded",
        amount=1250,
        amount_refunded=0,
        currency="eur",
        replayed=False,
        decline_code=None,
    )
    assert gateway.retrieve(made.id) == made
    assert sandbox.charges() == [
        {"key": KEY, "amount": 1250, "currency": "eur", "status": "succeeded"}
    ]


def test_the_same_key_again_is_the_same_charge(sandbox: SandboxProcess) -> None:
    first, second = charge(), charge()
    assert (second.id, second.replayed, second.status) == (first.id, True, "succeeded")
    assert len(sandbox.charges()) == 1


def test_a_replayed_success_has_the_present_status(sandbox: SandboxProcess) -> None:
    """The stored answer says succeeded, but the charge was refunded later."""
    made = charge()
    sandbox.post("/refunds", payment_intent=made.id, amount="250")
    part = charge()
    assert (part.status, part.amount_refunded) == ("succeeded", 250)
    sandbox.post("/refunds", payment_intent=made.id)

    again = charge()

    assert (again.status, again.replayed, again.amount_refunded) == ("refunded", True, 1250)


@pytest.mark.parametrize(
    ("method", "code"),
    [
        ("pm_card_chargeDeclined", "generic_decline"),
        ("pm_card_chargeDeclinedInsufficientFunds", "insufficient_funds"),
        ("pm_card_chargeDeclinedExpiredCard", "expired_card"),
    ],
)
def test_a_declined_card_is_declined_each_time(
    sandbox: SandboxProcess, method: str, code: str
) -> None:
    """A business answer, not a failed connection."""
    for _ in range(2):
        with pytest.raises(gateway.Declined) as declined:
            charge(payment_method=method)
        assert declined.value.code == code
    assert statuses(sandbox) == ["declined"]
    assert declined.value.payment_intent is not None
    intent = gateway.retrieve(declined.value.payment_intent)
    assert (intent.status, intent.decline_code) == ("declined", code)


def test_a_decline_by_fault_is_a_decline(sandbox: SandboxProcess) -> None:
    sandbox.faults(gateway={"mode": "decline"})
    with pytest.raises(gateway.Declined):
        charge()


def test_an_unknown_payment_method_is_rejected(sandbox: SandboxProcess) -> None:
    with pytest.raises(gateway.Rejected) as rejected:
        charge(payment_method="pm_nobody")
    assert rejected.value.code == "resource_missing"
    assert "pm_nobody" in rejected.value.detail
    assert sandbox.charges() == []


def test_another_amount_under_the_same_key_is_a_mismatch(sandbox: SandboxProcess) -> None:
    charge()
    with pytest.raises(gateway.KeyMismatch):
        charge(amount=1251)
    assert len(sandbox.charges()) == 1


@pytest.mark.parametrize(
    ("method", "status"),
    [
        ("pm_card_authenticationRequired", "requires_action"),
        ("pm_usBankAccount_processing", "processing"),
    ],
)
def test_an_unfinished_charge_can_be_cancelled(
    sandbox: SandboxProcess, method: str, status: str
) -> None:
    made = charge(payment_method=method)
    assert made.status == status
    assert gateway.cancel(made.id).status == "cancelled"
    assert gateway.cancel(made.id).status == "cancelled"
    assert charge(payment_method=method).status == "cancelled"
    assert sandbox.charges() == []


def test_a_successful_charge_is_not_cancelled(sandbox: SandboxProcess) -> None:
    made = charge()
    assert gateway.cancel(made.id).status == "succeeded"


def test_an_unknown_charge_is_rejected(sandbox: SandboxProcess) -> None:
    for call in (gateway.retrieve, gateway.cancel):
        with pytest.raises(gateway.Rejected) as rejected:
            call("pi_nobody")
        assert rejected.value.code == "resource_missing"


def test_a_lost_answer_is_found_under_the_same_key(sandbox: SandboxProcess) -> None:
    """The gateway charges, but its answer is lost; there is no second charge."""
    sandbox.faults(gateway={"mode": "drop_reply"})
    with pytest.raises(gateway.GatewayUnavailable):
        charge()
    found = payments.find_charges(OPERATION, a_minute_ago())
    assert [(each.key, each.status) for each in found] == [(KEY, "succeeded")]
    sandbox.faults()

    again = charge()

    assert (again.id, again.replayed) == (found[0].id, True)
    assert len(sandbox.charges()) == 1


def test_a_stored_failure_consumes_the_key(sandbox: SandboxProcess) -> None:
    sandbox.faults(gateway={"mode": "error"})
    with pytest.raises(gateway.GatewayUnavailable):
        charge()
    sandbox.faults()
    with pytest.raises(gateway.KeyConsumed):
        charge()
    assert payments.find_charges(OPERATION, a_minute_ago()) == []

    assert charge(f"{OPERATION}:2").status == "succeeded"
    assert [row["key"] for row in sandbox.charges()] == [f"{OPERATION}:2"]


def test_a_key_is_in_use_while_its_request_runs(sandbox: SandboxProcess) -> None:
    with sandbox.request_in_progress(KEY):
        for call in (charge, block_key):
            with pytest.raises(gateway.KeyInUse):
                call()


def test_a_payment_intent_succeeds_once_under_any_keys(sandbox: SandboxProcess) -> None:
    made = gateway.create("create", OPERATION, 1250, "eur", payment_method="pm_card_visa")
    assert (made.status, sandbox.charges()) == ("requires_confirmation", [])

    assert {gateway.confirm(key, made.id).status for key in "aab"} == {"succeeded"}
    assert len(sandbox.charges()) == 1


def test_a_forgotten_key_charges_again(sandbox: SandboxProcess) -> None:
    """This is why a purchase relies on its PaymentIntent, and not on a key."""
    first = charge()
    sandbox.forget_keys(KEY)
    assert [each.id for each in payments.find_charges(OPERATION, a_minute_ago())] == [first.id]
    assert charge().replayed is False
    assert len(sandbox.charges()) == 2


def test_threads_with_one_key_make_one_charge(sandbox: SandboxProcess) -> None:
    """Sixteen threads at the same time."""

    def try_charge(_: int) -> str:
        try:
            return charge().id
        except gateway.KeyInUse:
            return "in use"

    sandbox.faults(gateway={"mode": "slow", "delay_s": 0.3})
    with ThreadPoolExecutor(16) as pool:
        ids = set(pool.map(try_charge, range(16)))
    assert ids <= {charge().id, "in use"}
    assert len(sandbox.charges()) == 1
