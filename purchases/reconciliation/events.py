"""Comparing one charge at once, because Stripe reports a change.

The event only names the charge, whose present state is asked for. So events may come late, more
than once and in any order. Reconciliation makes up for one that never comes, but only while the
charge is younger than its ``LOOKBACK``: nothing else tells of a later refund or dispute.
"""

from typing import Any

from rest_framework import serializers

from operations.store.running.steps import signal
from purchases.drifts import Counts, new_counts
from purchases.gateway_dependency import retrieve_charge
from purchases.models import Purchase, PurchaseState
from purchases.payment import finished_waits
from purchases.reconciliation.charges import check_charges, check_payment, check_refunds


class EventInput(serializers.Serializer[Any]):
    type = serializers.CharField(max_length=100, help_text="Stripe's name for what happened.")
    charge = serializers.CharField(max_length=255)


def wake_and_compare(event_type: str, intent: str) -> Counts:
    """Wake the purchase if it waits, and repair or report what is wrong. Safe to run again."""
    counts = new_counts()
    # Read before the charge, which must have succeeded by then.
    purchase = Purchase.objects.filter(charge=intent).first()
    charge = retrieve_charge(intent)
    check_charges(counts, [] if charge is None else [charge])
    if purchase and purchase.state == PurchaseState.RESERVED and charge:
        for wait in finished_waits(charge):
            signal(purchase.operation, wait, charge.status)
    if purchase and purchase.state == PurchaseState.CONFIRMED:
        check_payment(counts, purchase, charge)
        if charge and event_type.startswith("refund."):
            check_refunds(counts, charge.id)
    return counts
