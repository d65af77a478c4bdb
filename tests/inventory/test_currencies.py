"""A price is shown as Stripe charges it."""

import pytest

from inventory.currencies import format_amount
from inventory.limits import LARGEST_NUMBER


@pytest.mark.parametrize(
    ("amount", "currency", "shown"),
    [
        (5, "eur", "0.05 EUR"),
        (5_000_000, "idr", "50,000.00 IDR"),
        (17_550, "huf", "175.50 HUF"),
        (500, "isk", "5.00 ISK"),
        (500, "ugx", "5.00 UGX"),
        (5000, "jpy", "5,000 JPY"),
        (500, "mga", "500 MGA"),
        (5120, "kwd", "5.120 KWD"),
        (LARGEST_NUMBER, "usd", "90,071,992,547,409.91 USD"),
    ],
)
def test_an_amount_is_read_in_stripes_unit(amount, currency, shown):
    assert format_amount(amount, currency) == shown
