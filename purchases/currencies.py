"""How Stripe counts each currency: https://docs.stripe.com/currencies."""

from decimal import Decimal

#: Stripe counts every other currency in hundredths, even ISK and UGX, which have no smaller coins.
_DECIMALS = {
    **dict.fromkeys(("bif", "clp", "djf", "gnf", "jpy", "kmf", "krw", "mga"), 0),
    **dict.fromkeys(("pyg", "rwf", "vnd", "vuv", "xaf", "xof", "xpf"), 0),
    **dict.fromkeys(("bhd", "jod", "kwd", "omr", "tnd"), 3),
}


def format_amount(amount: int, currency: str) -> str:
    """Return what Stripe charges for ``amount``, such as "12.50 EUR" for 1250."""
    return f"{Decimal(amount).scaleb(-_DECIMALS.get(currency, 2)):,f} {currency.upper()}"
