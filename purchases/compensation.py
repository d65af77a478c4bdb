"""Undoing a purchase: cancel or refund its payment, and only then release its items."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from operations import Claim, NotReady
from operations.observability.crashpoints import crash_point
from purchases import gateway, states
from purchases.drifts import new_counts, report_failed_refund, report_not_refunded
from purchases.gateway import Charge
from purchases.gateway_dependency import gateway_call, poll_delay, with_usable_key
from purchases.lost_purchases import may_have_unknown_charge, unknown_charges
from purchases.models import Purchase, PurchaseState


class StillProcessing(NotReady):
    """The bank has not decided on a payment or a refund yet."""


def compensate(claim: Claim, payload: dict[str, Any]) -> dict[str, bool]:
    """Undo a purchase. If a person has settled its payment, only the items are left."""
    purchase = states.find(payload["operation"])
    refunded = purchase is not None and (
        bool(payload["done_by_hand"])
        or when_decided(claim, "refund", lambda: undo_payment(purchase))
    )
    crash_point("purchase.compensated")
    if purchase is not None and purchase.state == PurchaseState.RESERVED:
        claim.step("release", states.release, purchase, refunded=refunded, epoch=claim.epoch)
    return {"refunded": refunded}


def when_decided(claim: Claim, step: str, undo: Callable[[], bool]) -> bool:
    """Repeat ``undo`` until the bank has decided. That can take days, so it holds no worker."""

    def poll() -> bool | None:
        with suppress(StillProcessing):
            return undo()
        return None

    return bool(claim.wait_for(step, poll=poll, poll_every=poll_delay(claim)))


def undo_payment(purchase: Purchase) -> bool:
    """Make sure that the customer has not paid and never will. See :func:`undo_charge`."""
    ids = [purchase.charge] if purchase.charge else []
    if may_have_unknown_charge(purchase):
        with gateway_call():
            # A request that both creates and confirms the charge could still arrive.
            with suppress(gateway.Rejected):
                key, operation = purchase.charge_key, str(purchase.operation)
                gateway.block_key(key, operation, purchase.amount, purchase.currency)
            ids += [charge.id for charge in unknown_charges(purchase)]
    return sum(map(undo_charge, ids)) > 0


@gateway_call()
def undo_charge(payment_intent: str) -> bool:
    """Cancel a PaymentIntent, or refund it if it has succeeded. Safe to repeat.

    A refund that has failed or is impossible is reported to an operator.

    :returns: whether money was refunded, now or before
    :raises StillProcessing: call again later
    """
    charge = gateway.retrieve(payment_intent)
    if charge.status == "declined" or charge.status.startswith("requires_"):
        charge = gateway.cancel(charge.id)
    if charge.status == "cancelled":
        return False
    if charge.status not in {"succeeded", "disputed", "refunded"}:
        raise StillProcessing(15, f"{charge.id} is {charge.status}.")
    refunds = gateway.list_refunds(charge.id)
    requested = sum(refund.amount for refund in refunds if not refund.failed)
    if requested < charge.amount and not (refunds and refunds[0].failed):
        try:
            refunds.insert(0, _refund(charge))
        except gateway.NotRefundable, gateway.Rejected:
            report_not_refunded(new_counts(), charge.id)
            return False
    if report_failed_refund(new_counts(), refunds):
        return False
    if any(refund.status in {"pending", "requires_action"} for refund in refunds):
        raise StillProcessing(15, f"The refund of {charge.id} is pending.")
    return True


def _refund(charge: Charge) -> gateway.Refund:
    # It asks for all that is left, so a second key cannot refund more than the charge.
    return with_usable_key(f"{charge.id}:refund", lambda key: gateway.refund(key, charge.id))
