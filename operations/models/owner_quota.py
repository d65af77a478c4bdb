"""Quotas for single users, and each user's count of calls against the daily quota."""

from typing import ClassVar

from django.conf import settings
from django.db import models
from django.db.models.functions import Now

from operations.formats import celery_kinds
from operations.models.user_field import UserField
from sekali.pinned_model import PinnedModel


class OwnerQuota(PinnedModel):
    """One user's limits on the calls of a task or operation, which override the settings.

    ``operations.store.controls.quotas`` reads the limits and writes the counts.
    """

    owner = UserField(
        settings.AUTH_USER_MODEL, on_delete=models.CASCADE, db_index=False, related_name="+"
    )
    kind = models.CharField(max_length=100)
    most_open = models.PositiveIntegerField(
        null=True,
        blank=True,
        help_text="Operations that have not ended. Empty: as SEKALI_OWNER_OPEN says.",
    )
    most_a_day = models.PositiveIntegerField(
        null=True,
        blank=True,
        help_text="New operations within 24 hours. Empty: as SEKALI_OWNER_DAILY says.",
    )
    counted_since = models.DateTimeField(db_default=Now(), editable=False)
    counted = models.PositiveIntegerField(
        db_default=0, editable=False, help_text="New operations in the 24 hours since then."
    )

    class Meta(PinnedModel.Meta):
        verbose_name = "quota"
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["owner", "kind"], name="operations_one_quota"),
        ]

    def __str__(self) -> str:
        return f"{celery_kinds.task_name(self.kind)} of {self.owner_id}"
