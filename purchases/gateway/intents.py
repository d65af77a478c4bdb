"""Charges. Each one is a PaymentIntent of Stripe."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

import stripe

from purchases.gateway.client import client
from purchases.gateway.errors import decline_reason, stripe_errors_translated

#: Characters that each value of a charge's origin may have. Stripe refuses longer metadata.
ORIGIN_LIMIT = 500
#: Statuses of a dispute that has ended and left the money with the shop.
_MONEY_KEPT = {"won", "warning_closed"}
_EXPAND: Any = {"expand": ["latest_charge"]}

ChargeStatus = Literal[
    "succeeded",
    "declined",
    "refunded",
    "disputed",
    "cancelled",
    "processing",
    "requires_action",
    "requires_capture",
    "requires_confirmation",
    "requires_payment_method",
]
_STATUSES: dict[str, ChargeStatus] = {name: name for name in get_args(ChargeStatus)}
_STATUSES["canceled"] = "cancelled"


@dataclass(frozen=True)
class Charge:
    """A PaymentIntent in its present state.

    ``id`` is the id of the PaymentIntent. ``operation_id`` and ``key`` (the idempotency key)
    come from its metadata; both are empty when another program created it. ``status`` is
    Stripe's, with three additions: ``declined`` after a declined payment, ``refunded`` after a
    full refund, ``disputed`` while a dispute is open, or after one has taken the money.
    ``replayed``: the request repeated a key that Stripe already knew. ``origin``: what
    :func:`create` was given, for the time after a loss of our own data.
    """

    id: str
    operation_id: str
    key: str
    status: ChargeStatus
    amount: int
    amount_refunded: int
    currency: str
    replayed: bool
    decline_code: str | None
    origin: Mapping[str, str] = field(default_factory=dict)


def create_customer(key: str, owner: str) -> str:
    """Create the customer for whom a user's cards are saved, and return its id."""
    with stripe_errors_translated():
        customers = client().v1.customers
        return customers.create({"metadata": {"owner": owner}}, {"idempotency_key": key}).id


def create(
    key: str,
    operation_id: str,
    amount: int,
    currency: str,
    origin: Mapping[str, str] | None = None,
    **parameters: Any,
) -> Charge:
    """Create a PaymentIntent. It moves no money until it is confirmed.

    :param key: the idempotency key
    :param origin: stored in the metadata; each value has at most ``ORIGIN_LIMIT`` characters
    :param parameters: more of Stripe's, such as ``payment_method``; None is left out
    """
    request: Any = {
        "amount": amount,
        "currency": currency,
        "automatic_payment_methods": {"enabled": True, "allow_redirects": "never"},
        # Stripe does not report which key created an object, so the metadata does.
        "metadata": {**(origin or {}), "operation_id": operation_id, "idempotency_key": key},
        "expand": ["latest_charge"],
        **parameters,
    }
    return _current(lambda intents: intents.create(request, {"idempotency_key": key}))


def confirm(key: str, payment_intent: str) -> Charge:
    """Ask for the money. Under any number of keys, a PaymentIntent succeeds at most once.

    :returns: the charge afterwards, also if it was confirmed or cancelled before
    :raises Declined: by the bank
    """
    return _current(
        lambda intents: intents.confirm(payment_intent, _EXPAND, {"idempotency_key": key}),
        payment_intent,
    )


def retrieve(payment_intent: str) -> Charge:
    """The charge with this id.

    :raises GatewayUnavailable: try again later
    :raises Rejected: there is none
    """
    with stripe_errors_translated():
        return as_charge(_retrieve(payment_intent))


def next_action(payment_intent: str) -> dict[str, Any] | None:
    """What Stripe.js needs for 3-D Secure, if the payment waits for it. Never store or log it."""
    with stripe_errors_translated():
        intent = _retrieve(payment_intent)
        if intent.status != "requires_action" or intent.next_action is None:
            return None
        return {"type": intent.next_action.type, "client_secret": intent.client_secret}


def cancel(payment_intent: str) -> Charge:
    """Cancel a PaymentIntent, so that it can never succeed.

    :returns: the charge afterwards. Its status is not ``cancelled`` when it was too late.
    :raises GatewayUnavailable: try again later
    :raises Rejected: there is no such PaymentIntent
    """
    return _current(lambda intents: intents.cancel(payment_intent, _EXPAND), payment_intent)


def _current(
    send: Callable[[stripe.PaymentIntentService], stripe.PaymentIntent], payment_intent: str = ""
) -> Charge:
    """Send a request, and return the state of its PaymentIntent as of now."""
    with stripe_errors_translated():
        try:
            intent = send(client().v1.payment_intents)
        except stripe.InvalidRequestError as error:
            if not payment_intent or error.code != "payment_intent_unexpected_state":
                raise
            return as_charge(_retrieve(payment_intent))
        if is_replayed(intent.last_response):
            # A replayed response shows the status at the time of the first request.
            return as_charge(_retrieve(intent.id), replayed=True)
        return as_charge(intent)


def as_charge(intent: stripe.PaymentIntent, *, replayed: bool = False) -> Charge:
    """Convert a PaymentIntent whose ``latest_charge`` is expanded. A disputed one costs a read."""
    latest = intent.latest_charge
    refunded, disputed = 0, False
    if isinstance(latest, stripe.Charge):
        refunded, disputed = latest.amount_refunded, latest.disputed
    problem = intent.last_payment_error
    status = _STATUSES[intent.status]
    if status == "requires_payment_method" and problem is not None:
        status = "declined"
    elif status == "succeeded" and refunded >= intent.amount:
        status = "refunded"
    elif status == "succeeded" and disputed and not _disputes_are_won(intent.id):
        status = "disputed"
    return Charge(
        id=intent.id,
        operation_id=metadata(intent, "operation_id"),
        key=metadata(intent, "idempotency_key"),
        status=status,
        amount=intent.amount,
        amount_refunded=refunded,
        currency=intent.currency,
        replayed=replayed,
        decline_code=decline_reason(problem.to_dict()) if problem is not None else None,
        origin={
            name: value
            for name, value in intent.metadata.to_dict().items()
            if name not in {"operation_id", "idempotency_key"}
        },
    )


def _disputes_are_won(payment_intent: str) -> bool:
    # ``Charge.disputed`` says only that there has been a dispute.
    disputes = client().v1.disputes.list({"payment_intent": payment_intent, "limit": 100}).data
    return bool(disputes) and all(map(_has_left_the_money, disputes))


def _has_left_the_money(dispute: stripe.Dispute) -> bool:
    if dispute.status != "prevented":
        return dispute.status in _MONEY_KEPT
    # Stripe prevents a dispute by blocking it, or by a resolution, which pays the customer back.
    card = getattr(getattr(dispute, "payment_method_details", None), "card", None)
    return getattr(card, "case_type", None) == "block"


def metadata(intent: stripe.PaymentIntent, name: str) -> str:
    """A value that :func:`create` stored; empty when another program created it."""
    return str(intent.metadata[name]) if name in intent.metadata else ""


def is_replayed(response: Any) -> bool:
    """Whether Stripe returned the stored answer of an earlier request with the same key."""
    return response is not None and response.headers.get("Idempotent-Replayed") == "true"


def _retrieve(payment_intent: str) -> stripe.PaymentIntent:
    return client().v1.payment_intents.retrieve(payment_intent, _EXPAND)
