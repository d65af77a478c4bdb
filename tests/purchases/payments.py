"""Makes and finds payments at the gateway, without a purchase."""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta

from purchases.gateway import CLOCK_MARGIN, Charge, create, list_charges


def charge(
    key: str,
    operation_id: str,
    amount: int,
    currency: str,
    payment_method: str,
    origin: Mapping[str, str] | None = None,
) -> Charge:
    """Create a payment and confirm it, in one request."""
    return create(
        key, operation_id, amount, currency, origin, payment_method=payment_method, confirm=True
    )


def find_charges(operation_id: str, since: datetime, until: datetime | None = None) -> list[Charge]:
    """Return the payments of an operation that were made in this period."""
    margin = timedelta(seconds=CLOCK_MARGIN)
    found, after = [], ""
    while True:
        page = list_charges(since - margin, (until or datetime.now(UTC)) + margin, after)
        found += [each for each in page.charges if each.operation_id == operation_id]
        if not (after := page.next_page):
            return found
