"""The keys of stored purchases whose payment was created and confirmed in one request."""

from typing import Literal

from purchases.gateway.errors import KeyConsumed, KeyMismatch
from purchases.gateway.intents import cancel, create


def block_key(
    key: str, operation_id: str, amount: int, currency: str
) -> Literal["blocked", "already_used"]:
    """Use a key for a PaymentIntent that is never confirmed. Safe to repeat.

    Stripe then refuses a charge under this key, because a charge has other parameters. So a
    worker that was paused before it sent the charge cannot charge when it continues.

    :returns: ``blocked``: nothing was charged under the key and nothing can be.
        ``already_used``: a charge was requested under it.
    :raises KeyInUse: a charge under the key is in progress
    :raises GatewayUnavailable: try again later
    """
    try:
        intent = create(key, operation_id, amount, currency)
    except KeyMismatch:
        return "already_used"
    except KeyConsumed:
        # The stored failure belongs to this request, because a charge has other parameters.
        # A PaymentIntent that it may have created is not confirmed.
        return "blocked"
    if intent.status != "cancelled":
        cancel(intent.id)
    return "blocked"
