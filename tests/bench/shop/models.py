"""An order, its product and its payment.

The managers are declared for mypy, which knows only those of installed apps.
"""

import uuid
from typing import ClassVar

from django.conf import settings
from django.db import models


class Product(models.Model):
    objects: ClassVar[models.Manager[Product]]

    sku = models.CharField(max_length=64, unique=True)
    available = models.BigIntegerField()
    reserved = models.BigIntegerField(default=0)

    def __str__(self) -> str:
        return self.sku


class Order(models.Model):
    """``status``: ``pending``, ``done`` or ``failed``."""

    objects: ClassVar[models.Manager[Order]]

    user = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.CASCADE)
    sku = models.CharField(max_length=64)
    quantity = models.IntegerField()
    status = models.CharField(max_length=16, default="pending")
    created_at = models.DateTimeField(auto_now_add=True)

    def __str__(self) -> str:
        return f"{self.quantity} {self.sku}"


class Payment(models.Model):
    objects: ClassVar[models.Manager[Payment]]

    order = models.OneToOneField(Order, on_delete=models.CASCADE)
    amount = models.IntegerField()

    def __str__(self) -> str:
        return str(self.amount)


class RequestKey(models.Model):
    """An idempotency key of the hand-built endpoint. Its id is that of the task."""

    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    user = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.CASCADE)
    key = models.CharField(max_length=255)
    digest = models.CharField(max_length=64)

    class Meta:
        unique_together = (("user", "key"),)

    def __str__(self) -> str:
        return self.key
