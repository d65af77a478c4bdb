"""The currencies, and how Stripe counts each: https://docs.stripe.com/currencies."""

from decimal import Decimal

from django.conf import settings

_ISO_4217 = """
aed afn all amd ang aoa ars aud awg azn bam bbd bdt bgn bhd bif bmd bnd bob brl bsd btn bwp byn
bzd cad cdf chf clp cny cop crc cuc cup cve czk djf dkk dop dzd egp ern etb eur fjd fkp gbp gel
ghs gip gmd gnf gtq gyd hkd hnl hrk htg huf idr ils inr iqd irr isk jmd jod jpy kes kgs khr kmf
kpw krw kwd kyd kzt lak lbp lkr lrd lsl lyd mad mdl mga mkd mmk mnt mop mru mur mvr mwk mxn myr
mzn nad ngn nio nok npr nzd omr pab pen pgk php pkr pln pyg qar ron rsd rub rwf sar sbd scr sdg
sek sgd shp sle sll sos srd ssp stn svc syp szl thb tjs tmt tnd top try ttd twd tzs uah ugx usd
uyu uzs ves vnd vuv wst xaf xcd xcg xof xpf yer zar zmw zwg zwl
"""
CURRENCIES = frozenset(_ISO_4217.split())

#: Stripe counts every other currency in hundredths, even ISK and UGX, which have no smaller coins.
_DECIMALS = {
    **dict.fromkeys(("bif", "clp", "djf", "gnf", "jpy", "kmf", "krw", "mga"), 0),
    **dict.fromkeys(("pyg", "rwf", "vnd", "vuv", "xaf", "xof", "xpf"), 0),
    **dict.fromkeys(("bhd", "jod", "kwd", "omr", "tnd"), 3),
}


def format_amount(amount: int, currency: str) -> str:
    """Return what Stripe charges for ``amount``, such as "12.50 EUR" for 1250."""
    return f"{Decimal(amount).scaleb(-_DECIMALS.get(currency, 2)):,f} {currency.upper()}"


def has_unconfirmed_unit(currency: str) -> bool:
    """Return whether a price in this currency could be charged 100 times too high or too low.

    ISK and UGX have no decimals, yet Stripe counts them in hundredths.
    """
    return currency in {"isk", "ugx"} and not settings.STRIPE_ISK_UGX_IN_HUNDREDTHS
