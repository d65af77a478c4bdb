"""The API of inventories and products."""

import hashlib
import json
from collections.abc import Mapping
from typing import Any

from drf_spectacular.utils import OpenApiParameter, extend_schema
from rest_framework import serializers
from rest_framework.permissions import IsAuthenticated
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView

from inventory.caches import INVENTORY, PRODUCT, PRODUCT_PAGE
from inventory.product_pages import ProductPagination, load_page
from inventory.tasks import restock, sync_inventory
from inventory.user_inventory import inventory_version
from operations.api import SubmitView
from operations.definitions.fields import IntegerField, TextField
from operations.http import schema
from operations.http.api_view import ApiView
from operations.http.authentication import owner_of
from operations.http.etags import respond, respond_with_etag
from operations.http.problem import ApiProblem
from operations.store.database import persistently

_LONGEST_SKU = 64


class ItemRepresentation(serializers.Serializer[Any]):
    sku = serializers.CharField()
    quantity = serializers.IntegerField(
        help_text="Pieces from the supplier and pieces bought here, together."
    )


class InventoryRepresentation(serializers.Serializer[Any]):
    """What the user owns. ``version`` grows with every change. It is also the ETag."""

    revision = serializers.IntegerField(
        allow_null=True,
        help_text="The revision of the supplier's snapshot; null before the first sync.",
    )
    version = serializers.IntegerField(help_text="0 before the first change.")
    items = ItemRepresentation(many=True)


class ProductRepresentation(serializers.Serializer[Any]):
    """``version`` is also the ETag. It does not change with the stock."""

    sku = serializers.CharField()
    name = serializers.CharField()
    price = serializers.IntegerField(
        help_text="Price of one piece, in the smallest unit of the currency (cents)."
    )
    currency = serializers.CharField()
    version = serializers.IntegerField()
    available = serializers.IntegerField(help_text="Pieces that can be bought, up to a minute ago.")


class ProductPage(serializers.Serializer[Any]):
    """A page of products, with the URLs of the next and the previous page."""

    results = ProductRepresentation(many=True)
    next = serializers.URLField(allow_null=True)
    previous = serializers.URLField(allow_null=True)
    page_size = serializers.IntegerField()


class InventoryView(ApiView):
    """What the user owns."""

    @extend_schema(
        operation_id="inventory_retrieve",
        tags=["inventory"],
        parameters=[schema.IF_NONE_MATCH, *schema.etag_headers(200, 304)],
        responses={
            200: InventoryRepresentation,
            304: schema.NOT_MODIFIED,
            **schema.problems(401, 429, 503),
        },
    )
    def get(self, request: Request) -> Response:
        """All items, ordered by sku. ``revision`` is that of the last applied snapshot."""
        found = INVENTORY.get(owner=owner_of(request))
        assert found is not None, "A user without items has an empty inventory."
        return respond(request, found, found["version"])


class SyncInput(serializers.Serializer[Any]):
    """No fields: the token identifies the user."""

    def validate(self, _data: dict[str, Any]) -> dict[str, Any]:
        return {"user_id": owner_of(self.context["request"])}


class SyncView(SubmitView):
    """Bring the inventory up to date. ``If-Match`` takes the version of the inventory."""

    kind = sync_inventory
    former_kinds = ("inventory.sync",)
    serializer_class = SyncInput
    has_version = True

    def current_version(self, request: Request, _data: dict[str, Any]) -> int | None:
        return persistently(lambda: inventory_version(owner_of(request)))


class RestockInput(serializers.Serializer[Any]):
    sku = TextField(max_length=64)
    up_to = IntegerField(
        min_value=1, max_value=10**9, help_text="How many pieces should be for sale afterwards."
    )


class MayChangeProducts(IsAuthenticated):
    def has_permission(self, request: Request, view: APIView) -> bool:
        is_known = super().has_permission(request, view)
        return is_known and request.user.has_perm("inventory.change_product")


class RestockView(SubmitView):
    """Fill up a product's stock from the supplier. The user must be allowed to change products."""

    kind = restock
    serializer_class = RestockInput
    permission_classes = (MayChangeProducts,)


class ProductList(ApiView):
    """The list of products."""

    @extend_schema(
        operation_id="products_list",
        tags=["products"],
        parameters=[
            *schema.page_parameters(ProductPagination.page_size, ProductPagination.max_page_size),
            schema.IF_NONE_MATCH,
            schema.etag_header(200, 304),
        ],
        responses={
            200: ProductPage,
            304: schema.NOT_MODIFIED,
            **schema.problems(400, 401, 429, 503),
        },
    )
    def get(self, request: Request) -> Response:
        """All products, ordered by sku."""
        pagination = ProductPagination()
        arguments = pagination.page_arguments(request)
        # Clients may invent cursors, and each would take up room in the cache.
        page = load_page(**arguments) if arguments["position"] else PRODUCT_PAGE.get(**arguments)
        assert page is not None, "load_page() always returns a page."
        products = PRODUCT.get_many({"sku": sku} for sku in page["skus"])
        return _respond_by_content(
            request,
            pagination.response_body(
                page, [product for product in products if product is not None]
            ),
        )


class ProductDetail(ApiView):
    """One product."""

    @extend_schema(
        operation_id="products_retrieve",
        tags=["products"],
        parameters=[
            OpenApiParameter(
                "sku", {"type": "string", "minLength": 1, "maxLength": _LONGEST_SKU}, "path"
            ),
            schema.IF_NONE_MATCH,
            *schema.etag_headers(200, 304),
        ],
        responses={
            200: ProductRepresentation,
            304: schema.NOT_MODIFIED,
            **schema.problems(401, 404, 429, 503),
        },
    )
    def get(self, request: Request, sku: str) -> Response:
        """The product and its stock. With status 304 the stock may have changed."""
        is_possible = sku.isprintable() and len(sku) <= _LONGEST_SKU
        product = PRODUCT.get(sku=sku) if is_possible else None
        if product is None:
            raise ApiProblem(404, "not_found", f"There is no product {sku[:64]!a}.")
        return respond(request, product, product["version"])


def _respond_by_content(request: Request, data: Mapping[str, Any]) -> Response:
    """Answer with 200 and the data, or with 304 when the client has the same data."""
    content = json.dumps(data, sort_keys=True, default=str)
    return respond_with_etag(
        request, data, f'"{hashlib.sha256(content.encode()).hexdigest()[:32]}"', {}
    )
