"""The pieces that a user owns, and their source."""

from typing import ClassVar

from django.conf import settings
from django.db import models
from django.db.models import Q

from inventory.limits import LARGEST_NUMBER


class Source(models.TextChoices):
    #: From the supplier's snapshot; the next snapshot replaces all of these.
    SUPPLIER = "supplier"
    #: Bought here; snapshots do not change it.
    PURCHASE = "purchase"


class OwnedItem(models.Model):
    """One item of the supplier's snapshot, or the pieces that one operation granted.

    ``operation`` is not a foreign key, because operations are pruned long before these rows.
    """

    owner = models.ForeignKey(
        settings.AUTH_USER_MODEL, on_delete=models.CASCADE, db_index=False, related_name="+"
    )
    sku = models.CharField(max_length=64)
    quantity = models.BigIntegerField()
    source = models.CharField(max_length=10, choices=Source.choices)
    operation = models.UUIDField(null=True, help_text="The operation that granted it.")

    class Meta:
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["operation"], name="inventory_one_grant_per_operation"),
            models.UniqueConstraint(
                fields=["owner", "sku"],
                condition=Q(source=Source.SUPPLIER),
                name="inventory_one_supplier_line_per_sku",
            ),
            models.CheckConstraint(
                condition=Q(source=Source.SUPPLIER, operation__isnull=True)
                | Q(source=Source.PURCHASE, operation__isnull=False),
                name="inventory_only_purchases_are_granted",
            ),
            models.CheckConstraint(
                condition=Q(quantity__gte=1), name="inventory_owned_quantity_is_positive"
            ),
            models.CheckConstraint(
                condition=Q(quantity__lte=LARGEST_NUMBER), name="inventory_owned_quantity_is_exact"
            ),
        ]
        indexes: ClassVar = [models.Index(fields=["owner", "sku"], name="inventory_of_owner")]

    def __str__(self) -> str:
        return f"{self.quantity} of {self.sku} ({self.source})"
