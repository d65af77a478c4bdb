"""The payment gateway: calls to Stripe.

Amounts are whole numbers in Stripe's unit of the currency (cents). Each function sends a
request once: the operation decides when to try again.
"""

from purchases.gateway.client import CONNECT_TIMEOUT
from purchases.gateway.errors import (
    Declined,
    GatewayError,
    GatewayUnavailable,
    KeyConsumed,
    KeyInUse,
    KeyMismatch,
    NotRefundable,
    Rejected,
)
from purchases.gateway.intents import (
    ORIGIN_LIMIT,
    Charge,
    cancel,
    confirm,
    create,
    create_customer,
    next_action,
    retrieve,
)
from purchases.gateway.listing import CLOCK_MARGIN, ChargePage, list_charges, search_charges
from purchases.gateway.refunds import Refund, list_refunds, refund
from purchases.gateway.single_request import block_key

__all__ = [
    # calls
    "block_key",
    "cancel",
    "confirm",
    "create",
    "create_customer",
    "list_charges",
    "list_refunds",
    "next_action",
    "refund",
    "retrieve",
    "search_charges",
    # what they return
    "Charge",
    "ChargePage",
    "Refund",
    # what they raise
    "Declined",
    "GatewayError",
    "GatewayUnavailable",
    "KeyConsumed",
    "KeyInUse",
    "KeyMismatch",
    "NotRefundable",
    "Rejected",
    # limits
    "CLOCK_MARGIN",
    "CONNECT_TIMEOUT",
    "ORIGIN_LIMIT",
]
