"""What customers say about products."""

import uuid

from django.conf import settings
from django.db import models
from django.db.models import Exists, OuterRef

from inventory.models.owned_item import OwnedItem


class Review(models.Model):
    """A user may review a product several times, so only a request's key prevents a duplicate."""

    id = models.UUIDField(primary_key=True, default=uuid.uuid4, editable=False)
    owner = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.CASCADE, related_name="+")
    sku = models.CharField(max_length=64)
    text = models.TextField()
    verified = models.BooleanField(
        null=True,
        editable=False,
        help_text="Whether the author owns the product; null until that has been checked.",
    )
    created_at = models.DateTimeField(auto_now_add=True)

    def __str__(self) -> str:
        return f"Review of {self.sku}"


def author_owns_product() -> Exists:
    """Return the value of ``verified``, as an expression for a query of reviews."""
    return Exists(OwnedItem.objects.filter(owner=OuterRef("owner"), sku=OuterRef("sku")))
