"""Sekali's view, or bare DRF views in which the order serves as the status resource."""

from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from rest_framework.generics import get_object_or_404
from rest_framework.response import Response
from rest_framework.views import APIView

from tests.bench.shop import MODULE, tool
from tests.bench.shop.models import Order
from tests.bench.shop.work import PurchaseRequest, step


class Purchase(APIView):
    send = None

    def post(self, request):
        purchase = PurchaseRequest(data=request.data)
        purchase.is_valid(raise_exception=True)
        with transaction.atomic():
            order = Order.objects.create(user=request.user, **purchase.validated_data)
            self.send("purchase", order.pk)
        body = {"id": order.pk, "status": order.status}
        return Response(body, status=202, headers={"Location": f"/api/v1/orders/{order.pk}"})


class Status(APIView):
    def get(self, request, pk):
        order = get_object_or_404(Order, pk=pk, user=request.user)
        return Response({"id": order.pk, "status": order.status, "created_at": order.created_at})


def one_call(request):
    """The smallest view that has something to pass to a task."""
    tool().JOBS["noop"].delay(step(0))
    return HttpResponse(status=202)


if MODULE == "sekali":
    from operations.api import SubmitView

    urlpatterns = [path("orders", SubmitView.as_view(kind="bench.order"))]
elif MODULE in ("task_endpoint", "hand_built"):
    urlpatterns = [path("orders", tool().view())]
else:
    urlpatterns = [
        path("orders", Purchase.as_view(send=tool().send)),
        path("orders/<int:pk>", Status.as_view()),
        path("call", one_call),
    ]
