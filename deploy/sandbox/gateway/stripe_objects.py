"""Converts stored rows to the objects of Stripe's API."""

import json
import secrets
import sqlite3
import string
import time
from typing import Any

from deploy.sandbox.database import Database

#: The version of Stripe's API whose objects these are.
API_VERSION = "2026-12-16.endive"
#: The outcomes of a dispute that leave the money with the shop.
REFUNDABLE = ("won", "warning_closed", "blocked")
#: The outcomes that Stripe reports as ``prevented``, with the ``case_type`` of each.
_PREVENTED = {"blocked": "block", "resolved": "resolution"}
_ALPHABET = string.ascii_letters + string.digits


def new_id(prefix: str) -> str:
    """An id in Stripe's form, e.g. ``pi_`` and 24 letters and digits."""
    return f"{prefix}_{''.join(secrets.choice(_ALPHABET) for _ in range(24))}"


def payment_intent(database: Database, row: sqlite3.Row, *, expand: bool = False) -> dict[str, Any]:
    """A PaymentIntent. With ``expand`` it contains its latest charge in place of the id."""
    latest: Any = row["latest_charge"]
    if expand and latest is not None:
        found = database.row("SELECT * FROM charge WHERE id = ?", latest)
        latest = charge(database, found) if found else None
    waiting = row["status"] == "requires_action"
    return {
        "id": row["id"],
        "object": "payment_intent",
        "amount": row["amount"],
        "amount_received": row["amount"] if row["status"] == "succeeded" else 0,
        "automatic_payment_methods": {"enabled": True, "allow_redirects": "never"},
        "canceled_at": None if row["canceled"] is None else int(row["canceled"]),
        "cancellation_reason": row["cancellation_reason"],
        "capture_method": "automatic",
        "client_secret": f"{row['id']}_secret_sandbox",
        "confirmation_method": "automatic",
        "created": int(row["created"]),
        "currency": row["currency"],
        "customer": row["customer"],
        "last_payment_error": _loaded(row["last_payment_error"]),
        "latest_charge": latest,
        "livemode": False,
        "metadata": _loaded(row["metadata"]),
        "next_action": {"type": "use_stripe_sdk"} if waiting else None,
        "payment_method": row["payment_method"],
        "payment_method_types": ["card"],
        "status": row["status"],
    }


def charge(database: Database, row: sqlite3.Row) -> dict[str, Any]:
    """A charge: one attempt to pay a PaymentIntent."""
    succeeded = row["status"] == "succeeded"
    return {
        "id": row["id"],
        "object": "charge",
        "amount": row["amount"],
        "amount_captured": row["amount"] if succeeded else 0,
        "amount_refunded": row["amount_refunded"],
        "captured": succeeded,
        "created": int(row["created"]),
        "currency": row["currency"],
        "disputed": dispute_status(database, row["id"]) is not None,  # also after a win
        "failure_code": row["failure_code"],
        "livemode": False,
        "outcome": {"reason": row["decline_code"]} if row["decline_code"] else None,
        "paid": succeeded,
        "payment_intent": row["intent"],
        "refunded": succeeded and row["amount_refunded"] == row["amount"],
        "status": "succeeded" if succeeded else "failed",
    }


def dispute_status(database: Database, charge: str) -> str | None:
    """None unless the customer has claimed the money back from the bank."""
    row = database.row("SELECT status FROM dispute WHERE charge = ?", charge)
    return None if row is None else str(row["status"])


def dispute(row: sqlite3.Row, status: str) -> dict[str, Any]:
    """The dispute of a charge, which is this row."""
    return {
        "id": row["id"].replace("ch_", "du_"),
        "object": "dispute",
        "amount": row["amount"],
        "charge": row["id"],
        "created": int(time.time()),
        "currency": row["currency"],
        "is_charge_refundable": status in REFUNDABLE,
        "livemode": False,
        "metadata": {},
        "payment_intent": row["intent"],
        "payment_method_details": {
            "type": "card",
            "card": {"brand": "visa", "case_type": _PREVENTED.get(status, "chargeback")},
        },
        "reason": "fraudulent",
        "status": "prevented" if status in _PREVENTED else status,
    }


def refund(row: sqlite3.Row) -> dict[str, Any]:
    """A refund in its present state."""
    return {
        "id": row["id"],
        "object": "refund",
        "amount": row["amount"],
        "charge": row["charge"],
        "created": int(row["created"]),
        "currency": row["currency"],
        "metadata": _loaded(row["metadata"]),
        "payment_intent": row["intent"],
        "reason": row["reason"],
        "status": row["status"],
    }


def _loaded(stored: str | None) -> Any:
    return None if stored is None else json.loads(stored)
