"""Events that Stripe reports to our webhook."""

import json
from dataclasses import dataclass

import stripe

#: Stripe signs the time of sending. An older signature may be a recorded one (seconds).
TOLERANCE = 300
#: The events that concern a payment.
_PAYMENT_EVENTS = ("payment_intent.", "charge.refunded", "charge.dispute.", "refund.")


class BadEvent(Exception):
    """The request does not come from Stripe, or not now, or is not an event."""


@dataclass(frozen=True)
class Event:
    """Something that happened at the gateway.

    ``payment_intent``: the id of the charge that it concerns; empty: none of our business.
    """

    id: str
    type: str
    payment_intent: str


def read_event(body: bytes, signature: str, secrets: str) -> Event:
    """Verify and read the body of a webhook request.

    :param signature: the header ``Stripe-Signature``
    :param secrets: the signing secrets, separated by commas. During a rotation there are two
    :raises BadEvent: do not believe it
    """
    if not any(_is_signed(body, signature, secret.strip()) for secret in secrets.split(",")):
        raise BadEvent("The signature does not match the body, or is too old.")
    try:
        event = json.loads(body)
        concerned = event["data"]["object"]
        is_intent = concerned["object"] == "payment_intent"
        intent = concerned["id"] if is_intent else concerned.get("payment_intent")
        is_payment = event["type"].startswith(_PAYMENT_EVENTS)
        return Event(event["id"], event["type"], str(intent or "") if is_payment else "")
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise BadEvent("The body is not an event.") from error


def _is_signed(body: bytes, signature: str, secret: str) -> bool:
    try:
        stripe.WebhookSignature.verify_header(body, signature, secret, TOLERANCE)
    except stripe.SignatureVerificationError, TypeError, ValueError:
        # The library cannot compare what is not ASCII, or decode what is not UTF-8.
        return False
    return True
