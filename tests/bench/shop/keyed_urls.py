"""Two ordinary DRF views, each with every package for idempotency keys, and a task's endpoint."""

from django.urls import include, path
from drf_idempotency.middleware import IdempotencyMiddleware
from drf_idempotencykey.mixins import DrfIdempotencyKeyMixin
from rest_framework import generics, serializers

from operations.api import idempotent
from tests.bench.shop import root_urls, tool
from tests.bench.shop.models import Order
from tests.bench.tools import task_endpoint


class OrderSerializer(serializers.ModelSerializer):
    class Meta:
        model = Order
        fields = ("id", "sku", "quantity", "status", "created_at")


class SaveRow(generics.CreateAPIView):
    serializer_class = OrderSerializer

    def perform_create(self, serializer):
        return serializer.save(user=self.request.user)


class StartTask(SaveRow):
    def perform_create(self, serializer):
        tool().send("purchase", super().perform_create(serializer).pk)


def _with_each_package(view):
    @idempotent(atomic=True)
    class Ours(view):
        pass

    class Mixed(DrfIdempotencyKeyMixin, view):
        pass

    plain = view.as_view()
    return include(
        [
            path("sekali", Ours.as_view()),
            path("drf-idempotency", IdempotencyMiddleware(lambda request: plain(request).render())),
            path("drf-idempotencykey", Mixed.as_view()),
        ]
    )


urlpatterns = [
    path("row/", _with_each_package(SaveRow)),
    path("task/", _with_each_package(StartTask)),
    path("endpoint", task_endpoint.view()),
    *root_urls.urlpatterns,
    path("api/v1/", include("operations.api.urls")),
]
