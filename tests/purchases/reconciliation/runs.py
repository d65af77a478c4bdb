"""Runs of reconciliation, and charges that it should find."""

import uuid
from datetime import timedelta

from operations.models import DeadLetter, Operation
from purchases.reconciliation import reconcile
from purchases.reconciliation.repair_operation import REPAIR_KIND
from tests.purchases import payments
from tests.purchases.market import PRICE, Market


def compare_all() -> dict[str, int]:
    """Compare everything, however young."""
    return reconcile(seconds=30, min_age=timedelta(0))


def run(market: Market) -> dict[str, int]:
    """Compare everything, then make the attempts at all repairs."""
    counts = compare_all()
    for repair in Operation.objects.filter(kind=REPAIR_KIND, state="pending"):
        assert market.work(repair.pk, REPAIR_KIND).state == "done"
    return counts


def open_drifts() -> list[str]:
    letters = DeadLetter.objects.filter(category="drift", state="open")
    return sorted(letters.values_list("error_type", flat=True))


def charge(operation: uuid.UUID, key: str = "") -> str:
    """Charge at the gateway for an operation that does not know of it; return the charge."""
    made = payments.charge(key or f"{operation}:late", str(operation), PRICE, "eur", "pm_card_visa")
    return made.id
