"""Correct views, in which a type checker must find nothing."""

from django.urls import path
from jobs import add_points, refresh_stock
from rest_framework.decorators import api_view
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.viewsets import ViewSet

from operations.api import SubmitView, idempotent


@idempotent(atomic=True)
class Orders(ViewSet):
    def total(self, order_id: int) -> int:
        return order_id


@idempotent(
    atomic=True, required=True, actions=["create"], scope=lambda request: request.headers["Tenant"]
)
class StrictOrders(Orders): ...


@idempotent(atomic=True, key=lambda request: request.data["id"])
@api_view(["POST"])
def webhook(request: Request) -> Response:
    return Response(status=204)


class Refresh(SubmitView):
    kind = refresh_stock


urlpatterns = [
    path("orders", StrictOrders.as_view({"post": "create"})),
    path("webhook", webhook),
    path("products/<sku>/refresh", Refresh.as_view()),
    path("points", SubmitView.as_view(kind=add_points)),
]
