"""The version of a user's inventory and the revision of its snapshot."""

from typing import ClassVar

from django.conf import settings
from django.db import models


class Inventory(models.Model):
    """One row for each user, created by the first change. No row means version 0.

    ``version`` grows with every change of the items or of ``revision``. It is also the ETag.
    """

    owner = models.OneToOneField(
        settings.AUTH_USER_MODEL, on_delete=models.CASCADE, primary_key=True, related_name="+"
    )
    revision = models.BigIntegerField(
        null=True, help_text="Of the supplier's snapshot in force; empty before the first."
    )
    version = models.PositiveIntegerField(default=0)
    # Unused. The processes of 0.18.0 still write this column, so drop it in the next release.
    fence = models.BigIntegerField(
        default=0, help_text="The epoch that applied the snapshot; an older one comes too late."
    )

    class Meta:
        verbose_name_plural = "inventories"
        constraints: ClassVar = [
            models.CheckConstraint(
                condition=models.Q(revision__isnull=True) | models.Q(revision__gte=0),
                name="inventory_revision_is_counted",
            )
        ]

    def __str__(self) -> str:
        return f"inventory of {self.owner_id}, version {self.version}"
