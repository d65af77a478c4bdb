"""Makes and signs Stripe's events, and sends them to the shop's webhook."""

import json
import time
from typing import Any

import stripe
from django.test import Client

ADDRESS = "/api/v1/stripe/events"
SECRET = "whsec_of_this_test"


def an_event(type: str = "payment_intent.succeeded", event: str = "evt_1", **concerned: str) -> str:
    concerned = concerned or {"object": "payment_intent", "id": "pi_1"}
    return json.dumps({"id": event, "type": type, "data": {"object": concerned}})


def signed(body: str, secret: str = SECRET, *, age: int = 0) -> str:
    at = int(time.time()) - age
    return str(stripe.WebhookSignature.generate_signature_header(body, secret, at))


def send(body: str, signature: str) -> Any:
    headers = {"Stripe-Signature": signature}
    return Client().post(ADDRESS, body, content_type="application/json", headers=headers)
