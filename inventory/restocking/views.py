"""The endpoint that starts a restock."""

from typing import Any

from rest_framework import serializers
from rest_framework.permissions import IsAuthenticated
from rest_framework.request import Request
from rest_framework.views import APIView

from inventory.restocking.tasks import restock
from operations.api import SubmitView


class RestockInput(serializers.Serializer[Any]):
    sku = serializers.CharField(max_length=64)
    up_to = serializers.IntegerField(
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
