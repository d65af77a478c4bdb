"""``POST /purchases`` and ``GET /purchases/{id}``."""

import uuid
from typing import Any

from drf_spectacular.utils import extend_schema
from rest_framework.exceptions import ErrorDetail, ValidationError
from rest_framework.request import Request
from rest_framework.response import Response

from inventory.known_products import known_products
from inventory.limits import LARGEST_NUMBER
from inventory.models import Product
from operations import DependencyError, NotReady
from operations.api import SubmitView
from operations.http import schema
from operations.http.api_view import ApiView
from operations.http.authentication import owner_of
from operations.http.etags import respond
from operations.http.problem import ApiProblem
from operations.store.database import persistently
from purchases import gateway
from purchases.caches import PURCHASE
from purchases.gateway_dependency import gateway_call
from purchases.models import Purchase, PurchaseState
from purchases.representation import PaymentAction, PurchaseRepresentation


class PurchaseView(SubmitView):
    """Buy pieces of a product. ``If-Match`` takes the version of the product."""

    kind = "purchases.purchase"
    has_version = True

    def check(self, _request: Request, data: dict[str, Any]) -> None:
        price = persistently(lambda: known_products.price_of(data["sku"]))
        if price is None:
            raise ValidationError({"sku": [ErrorDetail("There is no such product.", "unknown")]})
        if price * data["quantity"] > LARGEST_NUMBER:
            raise ApiProblem(422, "amount_too_large", "Buy fewer pieces at once.")

    def current_version(self, _request: Request, data: dict[str, Any]) -> int | None:
        versions = Product.objects.filter(sku=data["sku"]).values_list("version", flat=True)
        return persistently(versions.first)


class PurchaseDetail(ApiView):
    """A purchase as its buyer sees it."""

    @extend_schema(
        operation_id="purchases_retrieve",
        tags=["purchases"],
        parameters=[schema.IF_NONE_MATCH, *schema.etag_headers(200, 304)],
        responses={
            200: PurchaseRepresentation,
            304: schema.NOT_MODIFIED,
            **schema.problems(401, 404, 429, 503),
        },
    )
    def get(self, request: Request, id: uuid.UUID) -> Response:
        """The present state of a purchase. The operation's result contains its id."""
        purchase = PURCHASE.get(owner=owner_of(request), id=id)
        if purchase is None:
            raise ApiProblem(404, "not_found", f"You have no purchase {id}.")
        return respond(request, purchase, purchase["version"])


class PurchaseAction(ApiView):
    """3-D Secure. The secret comes from the gateway each time, so that it is never stored."""

    @extend_schema(
        operation_id="purchases_action",
        tags=["purchases"],
        responses={200: PaymentAction, **schema.problems(401, 404, 429, 503)},
    )
    def get(self, request: Request, id: uuid.UUID) -> Response:
        """What the buyer must do while the operation waits for `authentication`."""
        own = Purchase.objects.filter(pk=id, owner=owner_of(request), state=PurchaseState.RESERVED)
        intent = persistently(own.values_list("charge", flat=True).first)
        action = None
        try:
            if intent:
                with gateway_call():
                    action = gateway.next_action(intent)
        except (DependencyError, NotReady, gateway.GatewayError) as error:
            title, headers = "The gateway is unavailable", {"Retry-After": "5"}
            raise ApiProblem(
                503, "gateway_unavailable", "Try again.", title=title, headers=headers
            ) from error
        if action is None:
            raise ApiProblem(404, "not_found", f"You have no purchase {id} that needs an action.")
        return Response(action, headers={"Cache-Control": "no-store"})
