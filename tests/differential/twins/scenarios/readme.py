"""The README's order and its payment, with a scenario for each row of the README's table."""

import signal
from uuid import uuid4

from tests.differential.twins.harm import harm_of

#: The first attempt, and ten retries.
ALL_ATTEMPTS = 11


def resend(site):
    customer, key = site.create("account"), uuid4()
    first, second = _order(site, customer, key), _order(site, customer, key)
    assert (first == second) == site.uses_sekali
    return _harm(site, customer)


def during_payment(site, fault):
    """The provider has charged the card, and the order is still unpaid."""
    customer = site.create("account")
    with site.paused_at("charged", _order, site, customer, uuid4()):
        fault(site)
    return _harm(site, customer)


def broker_loses_call(site):
    customer = site.create("account")
    site.lose_worker(signal.SIGKILL)
    _order(site, customer, uuid4())
    site.lose_messages()
    site.start_worker()
    return _harm(site, customer)


def error_outlasts_retries(site):
    """Both twins give up. When the provider is back, only Sekali's has a call to replay."""
    customer = site.create("account")
    site.world.note("provider", "down")
    _order(site, customer, uuid4())
    site.finish()
    assert len(site.world.noted("payment request")) == ALL_ATTEMPTS
    assert site.failed_calls() == 1
    site.world.note("provider", "up")
    if site.uses_sekali:
        site.replay("charge_order")
    return _harm(site, customer)


def _order(site, customer, key):
    headers = {"Idempotency-Key": str(key)}
    response = site.post("/orders", json={"customer": customer}, headers=headers)
    return response.raise_for_status().json()


def _harm(site, customer):
    """The customer wants two effects: one charge, and one order that is marked as paid."""
    site.finish()
    charges = ["charge" for _ in site.world.noted("charge")]
    sql = "SELECT status FROM project_order WHERE customer_id = %s AND status = 'paid'"
    return harm_of(site, wanted=["charge", "paid"], happened=charges + site.column(sql, customer))
