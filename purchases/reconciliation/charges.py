"""Checking that each charge belongs to a purchase, and that each purchase has its charge."""

import uuid
from collections.abc import Iterable
from datetime import datetime

from operations.formats.choices import State
from operations.models import Operation, Step
from purchases import gateway, states
from purchases.drifts import Counts, report, report_failed_refund, report_not_refunded
from purchases.gateway import Charge
from purchases.gateway_dependency import charge_pages, gateway_call, retrieve_charge
from purchases.models import Purchase, PurchaseState
from purchases.reconciliation.repairs import has_ended, start_repair

#: Purchases read from the database at once.
CHUNK = 200


def check_window(counts: Counts, since: datetime, until: datetime) -> None:
    """Compare the charges and the purchases that were created in this time.

    :raises DependencyError: the gateway is unavailable
    :raises NotReady: the gateway's circuit breaker is open
    """
    charges: dict[str, Charge] = {}
    for page in charge_pages(since, until):
        check_charges(counts, page)
        charges |= {charge.id: charge for charge in page}
    confirmed = Purchase.objects.filter(
        state=PurchaseState.CONFIRMED, created_at__gte=since, created_at__lt=until
    ).order_by("pk")
    for purchase in confirmed.iterator(chunk_size=CHUNK):
        charge = charges.get(purchase.charge) or retrieve_charge(purchase.charge)
        check_payment(counts, purchase, charge)


def check_charges(counts: Counts, charges: Iterable[Charge]) -> None:
    """Find the purchase of each successful charge; refund or report a charge without one."""
    paid = [
        charge
        for charge in charges
        if charge.operation_id and charge.status in {"succeeded", "disputed", "refunded"}
    ]
    ids = [id for charge in paid if (id := _uuid(charge.operation_id)) is not None]
    # In this order, since an operation ends together with its purchase, perhaps just now.
    operations = {str(row.pk): row for row in Operation.objects.filter(pk__in=ids)}
    purchases = {str(row.operation): row for row in Purchase.objects.filter(operation__in=ids)}
    for charge in paid:
        purchase = purchases.get(charge.operation_id)
        operation = operations.get(charge.operation_id)
        _check_charge(counts, charge, purchase, operation)


def _check_charge(
    counts: Counts, charge: Charge, purchase: Purchase | None, operation: Operation | None
) -> None:
    begun, state = purchase or operation, purchase and purchase.state
    if purchase is not None and state == PurchaseState.CONFIRMED and purchase.charge == charge.id:
        return
    if not has_ended(operation) or check_refunds(counts, charge.id) or charge.status == "refunded":
        return
    if begun is None or begun.state == State.DONE:
        message = f"{charge.id} names the unknown operation {charge.operation_id[:100]}."
        report(counts, "ChargedForNobody", charge.id, message)
    elif purchase and state == PurchaseState.CONFIRMED and not _is_late_duplicate(purchase):
        message = f"{charge.operation_id} is already paid by {purchase.charge}."
        report(counts, "ChargedTwice", charge.id, message)
    elif purchase and state == PurchaseState.REFUNDED and purchase.charge in {"", charge.id}:
        # An operator has returned the money in another way, which a refund would repeat. The
        # purchase may not say for which charge.
        if not purchase.charge:
            report(counts, "NotRefunded", charge.id, f"Was {charge.id} settled by hand?")
    elif charge.status == "disputed":
        report_not_refunded(counts, charge.id)
    else:
        start_repair(counts, uuid.UUID(charge.operation_id), begun.created_at, charge.id)


def _is_late_duplicate(purchase: Purchase) -> bool:
    """Whether a second charge can be a charge in one request that succeeded after its 500."""
    # If the purchase ended without the step "grant", an operator may have settled it long ago.
    was_continued = Step.objects.filter(operation_id=purchase.operation, name="grant").exists()
    if not (purchase.is_from_earlier_release and was_continued):
        return False
    first = retrieve_charge(purchase.charge)
    return first is not None and first.status == "succeeded" and not first.amount_refunded


def check_refunds(counts: Counts, charge: str) -> bool:
    """Report a failed refund, and return whether there is one. It may have succeeded before."""
    with gateway_call():
        failed = report_failed_refund(counts, gateway.list_refunds(charge))
    if failed:
        states.refund_failed(charge)
    return failed


def check_payment(counts: Counts, purchase: Purchase, charge: Charge | None) -> None:
    """Report a confirmed purchase unless its charge succeeded and was not refunded.

    :param charge: the charge that the purchase names; None: the gateway has none
    """
    if charge is None:
        name, message = "DoneButNotCharged", f"The gateway has no {purchase.charge}."
    elif charge.status != "succeeded":
        name, message = "DoneButNotPaid", f"{charge.id} is {charge.status}."
    elif charge.amount_refunded:
        name, message = (
            "DoneButRefunded",
            f"{charge.amount_refunded} of {charge.amount} were refunded.",
        )
    else:
        return
    report(counts, name, str(purchase.operation), message)


def _uuid(text: str) -> uuid.UUID | None:
    try:
        return uuid.UUID(text)
    except ValueError:
        return None
