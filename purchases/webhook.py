"""``POST /stripe/events``: the webhook that Stripe calls when something happens to a payment."""

from typing import Any

from django.conf import settings
from rest_framework.permissions import AllowAny
from rest_framework.request import Request
from rest_framework.response import Response

from operations.api import SubmitView
from operations.http.problem import ApiProblem
from purchases.gateway.events import BadEvent, read_event
from purchases.reconciliation.events import EventInput
from purchases.tasks import handle_stripe_event


class StripeWebhook(SubmitView):
    """Stores each event once, as a call without an owner. Stripe repeats it until a 2xx."""

    kind = handle_stripe_event
    former_kinds = ("purchases.event",)
    serializer_class = EventInput
    # The signature identifies the caller.
    authentication_classes = []
    permission_classes = [AllowAny]
    schema: Any = None

    def post(self, request: Request, *_args: Any, **_kwargs: Any) -> Response:
        signature = request.headers.get("Stripe-Signature", "")
        try:
            self.event = read_event(request.body, signature, settings.STRIPE_WEBHOOK_SECRETS)
        except BadEvent as error:
            raise ApiProblem(400, "malformed_request", str(error)) from error
        if self.event.payment_intent:
            super().post(request)
        return Response({"stored": bool(self.event.payment_intent)})

    def get_scope(self, _request: Request) -> str:
        return "stripe"

    def get_idempotency_key(self, _request: Request) -> str:
        return self.event.id

    def get_data(self, _request: Request) -> dict[str, Any]:
        return {"type": self.event.type, "charge": self.event.payment_intent}
