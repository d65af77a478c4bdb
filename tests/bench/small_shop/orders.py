"""A view that saves a row and calls a task. With Sekali, the view honours the request's key."""

from celery import shared_task
from django.contrib.auth.models import Group
from django.urls import path
from rest_framework import generics, serializers

from tests.bench.small_shop import IS_DURABLE


@shared_task
def confirm(number):
    return number


class OrderSerializer(serializers.ModelSerializer):
    class Meta:
        model, fields = Group, ("id", "name")


class Orders(generics.CreateAPIView):
    serializer_class = OrderSerializer

    def perform_create(self, serializer):
        confirm.delay(serializer.save().pk)


if IS_DURABLE:
    from operations.api import idempotent

    Orders = idempotent(atomic=True, required=True)(Orders)
urlpatterns = [path("orders", Orders.as_view())]
