"""Disputes: the list, and the controls that play the customer and the bank."""

import sqlite3
from collections.abc import Mapping, Sequence
from typing import Any

from deploy.sandbox.database import Database
from deploy.sandbox.gateway import stripe_objects
from deploy.sandbox.gateway.errors import GatewayError
from deploy.sandbox.gateway.form_parameters import Params
from deploy.sandbox.gateway.webhook import Webhook

_CLOSED = ("lost", "resolved", *stripe_objects.REFUNDABLE)


class Disputes:
    """A charge has one dispute at most. The controls name it by its idempotency key."""

    def __init__(self, database: Database, webhook: Webhook) -> None:
        self._database = database
        self._webhook = webhook

    def list(self, params: Params, _path: Mapping[str, str]) -> Mapping[str, Any]:
        """The disputes of one PaymentIntent."""
        params.only("payment_intent", "limit")
        rows = self._database.rows(
            "SELECT charge.*, dispute.status AS outcome FROM charge"
            " JOIN dispute ON dispute.charge = charge.id WHERE intent = ?",
            params.needed("payment_intent"),
        )
        data = [stripe_objects.dispute(row, row["outcome"]) for row in rows]
        return {"object": "list", "data": data, "has_more": False, "url": "/v1/disputes"}

    def open(self, key: str) -> Mapping[str, Any]:
        charges = self._charges(key, None)
        for row in charges:
            self._database.execute("INSERT INTO dispute (charge) VALUES (?)", row["id"])
            opened = stripe_objects.dispute(row, "needs_response")
            self._webhook.record("charge.dispute.created", opened)
        return {"disputed": len(charges)}

    def close(self, key: str, status: str) -> Mapping[str, Any]:
        if status not in _CLOSED:
            raise GatewayError(400, f"The status must be one of {', '.join(_CLOSED)}.")
        charges = self._charges(key, "needs_response")
        for row in charges:
            self._database.execute(
                "UPDATE dispute SET status = ? WHERE charge = ?", status, row["id"]
            )
            self._webhook.record("charge.dispute.closed", stripe_objects.dispute(row, status))
        return {"closed": len(charges)}

    def _charges(self, key: str, dispute_status: str | None) -> Sequence[sqlite3.Row]:
        return self._database.rows(
            "SELECT charge.* FROM charge LEFT JOIN dispute ON dispute.charge = charge.id"
            " WHERE key = ? AND charge.status = 'succeeded' AND dispute.status IS ?",
            key,
            dispute_status,
        )
