"""The payment of a purchase: one PaymentIntent, which is created, stored and then confirmed.

Creating moves no money, and a PaymentIntent succeeds at most once. So every function here is safe
to repeat, also under a new idempotency key and by a worker that has lost its claim. They raise
``Refused`` when the payment has failed; the caller must then cancel it.

They choose their own keys and not that of ``claim.call``, under which Stripe would repeat a 500.
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial

from django.urls import reverse

from operations import Claim, DependencyError, NotReady, Refused
from operations.observability.crashpoints import crash_point
from purchases import gateway
from purchases.gateway import Charge
from purchases.gateway_dependency import gateway_call, poll_delay, with_usable_key
from purchases.lost_purchases import may_have_unknown_charge, origin_of, unknown_charges
from purchases.models import Payer, Purchase
from purchases.states import AMOUNT_ERRORS

#: How long the items stay reserved while the customer completes 3-D Secure.
AUTHENTICATION_TIME = timedelta(minutes=15)
#: The waits of a purchase, and the status during which each one lasts.
WAITS = {"bank": "processing", "authentication": "requires_action"}
#: Statuses of a charge that was confirmed, the most important first.
_CONFIRMED = ("succeeded", "disputed", "refunded", "processing", "requires_action", "declined")
#: The reasons that help a buyer. Others, such as a stolen card, must not be revealed.
_DECLINES = {
    "cancelled": "The payment was cancelled.",
    "expired_card": "The card has expired.",
    "incorrect_cvc": "The card's security code is wrong.",
    "insufficient_funds": "The card has insufficient funds.",
    "payment_intent_authentication_failure": "The payment was not approved in 3-D Secure.",
    "processing_error": "The card could not be processed.",
}


class WrongCharge(Exception):
    """The gateway has another charge than the purchase needs, so an operator decides."""


@gateway_call()
def create(claim: Claim, purchase: Purchase) -> str:
    """Create an unconfirmed PaymentIntent, and return its id."""
    save_card = claim.payload.get("save_card", False)
    request = partial(
        gateway.create,
        operation_id=str(purchase.operation),
        amount=purchase.amount,
        currency=purchase.currency,
        origin=origin_of(claim.row),
        payment_method=purchase.payment_method,
        customer=_customer(purchase, create=save_card),
        setup_future_usage="on_session" if save_card else None,
    )
    return _send(purchase, f"{purchase.operation}:create", request).id


def confirm(claim: Claim, purchase: Purchase) -> tuple[str, str]:
    """Confirm the stored PaymentIntent, unless it is confirmed. Return the id and the status."""
    crash_point("purchase.reserved")
    with gateway_call():
        charge = gateway.retrieve(purchase.charge) if claim.row.effects_began else None
        if charge is None or charge.status == "requires_confirmation":
            # A charge in one request has the same key, so Stripe lets only one of them through.
            request = partial(gateway.confirm, payment_intent=purchase.charge)
            charge = _send(purchase, str(purchase.operation), request, purchase.key_number)
    crash_point("purchase.answered")
    if (charge.amount, charge.currency) != (purchase.amount, purchase.currency):
        raise WrongCharge(
            f"{charge.id} is for {charge.amount} {charge.currency}, "
            f"not for {purchase.amount} {purchase.currency}."
        )
    return charge.id, charge.status


def wait_until_paid(claim: Claim, purchase: Purchase, intent: str, status: str) -> None:
    """Wait for 3-D Secure and for the bank if necessary, without holding a worker."""
    if status == "succeeded" and not claim.row.effects_began:
        return  # Only an earlier attempt's status can be out of date.
    if status == "requires_action":
        detail = {"action": "authenticate", "url": reverse("purchase-action", args=[purchase.pk])}
        poll = partial(_poll, intent, "authentication")
        try:
            claim.wait_for(
                "authentication", AUTHENTICATION_TIME, detail=detail, poll=poll, poll_every=5
            )
        except TimeoutError:
            with gateway_call():
                # The customer may have finished at the last moment.
                if gateway.cancel(intent).status == "cancelled":
                    why = "The payment was not authenticated in time."
                    raise Refused("authentication_timeout", why) from None
    if status in {"requires_action", "processing"}:
        claim.wait_for("bank", poll=partial(_poll, intent, "bank"), poll_every=poll_delay(claim))
    with gateway_call():
        charge = gateway.retrieve(intent)
    if charge.status in {"refunded", "disputed"}:
        raise Refused(f"payment_{charge.status}", f"The payment was {charge.status}.")
    if charge.status != "succeeded":
        raise _declined(charge.decline_code or charge.status)


def finished_waits(charge: Charge) -> list[str]:
    """The waits of a purchase that are over when its charge is in this state."""
    if charge.status in {"requires_confirmation", "requires_action"}:
        return []
    return [wait for wait, status in WAITS.items() if status != charge.status]


def _poll(intent: str, wait: str) -> str | None:
    # A failed poll must not use up a retry: the next one is already due.
    with suppress(DependencyError, NotReady), gateway_call():
        charge = gateway.retrieve(intent)
        if charge.status != WAITS[wait]:
            return charge.status
    return None


def _customer(purchase: Purchase, *, create: bool) -> str | None:
    customer = Payer.objects.filter(owner_id=purchase.owner_id).first()
    if customer is None and create:
        request = partial(gateway.create_customer, owner=str(purchase.owner_id))
        made = {"gateway_id": with_usable_key(f"{purchase.operation}:customer", request)}
        customer, _ = Payer.objects.get_or_create(owner_id=purchase.owner_id, defaults=made)
    return customer.gateway_id if customer else None


def _send(
    purchase: Purchase, prefix: str, request: Callable[[str], Charge], first_key: int = 1
) -> Charge:
    """Send the request, unless the purchase has a charge that the database does not know of."""

    def send(key: str) -> Charge | None:
        with suppress(gateway.KeyMismatch):
            return request(key)
        return _unknown_charge(purchase)

    if may_have_unknown_charge(purchase) and (found := _unknown_charge(purchase)):
        return found
    try:
        return with_usable_key(prefix, send, first_key)
    except gateway.Declined as error:
        raise _declined(error.code) from error
    except gateway.Rejected as error:
        if error.code in AMOUNT_ERRORS:
            raise Refused(error.code, AMOUNT_ERRORS[error.code]) from error
        why = f"The gateway refused the payment: {error.code}."
        raise Refused("payment_rejected", why) from error


def _unknown_charge(purchase: Purchase) -> Charge | None:
    charges = [charge for charge in unknown_charges(purchase) if charge.status in _CONFIRMED]
    # Reconciliation refunds or reports any further ones.
    best = min(charges, key=lambda charge: _CONFIRMED.index(charge.status), default=None)
    return gateway.retrieve(best.id) if best else None


def _declined(reason: str) -> Refused:
    why = _DECLINES.get(reason, "Your bank declined the payment.")
    return Refused("payment_declined", f"{why} Nothing was charged.")
