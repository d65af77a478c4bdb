"""Groups of dead letters with the same signature, and the counters of these groups."""

from typing import ClassVar

from django.conf import settings
from django.db import models

from operations.models.array_field import ArrayField
from operations.models.user_field import UserField
from sekali.pinned_model import PinnedModel


class LetterGroup(PinnedModel):
    """All dead letters with one signature, and the person who looks after them.

    ``operations.operators.dead_letters.groups`` writes these rows.
    """

    signature = models.CharField(max_length=64, primary_key=True)
    category = models.CharField(max_length=12)
    error_type = models.CharField(max_length=200, blank=True)
    dependency = models.CharField(max_length=100, blank=True)
    message = models.TextField(blank=True, help_text="The message of the newest dead letter.")
    kinds = ArrayField(models.CharField(max_length=100), default=list)
    open = models.BigIntegerField(help_text="Dead letters that wait for a decision.")
    total = models.BigIntegerField(help_text="All dead letters that ever arrived.")
    first_seen = models.DateTimeField()
    last_seen = models.DateTimeField()
    assignee = UserField(
        settings.AUTH_USER_MODEL,
        on_delete=models.SET_NULL,
        null=True,
        blank=True,
        related_name="+",
        help_text="Who looks after the group.",
    )
    note = models.TextField(blank=True, db_default="", max_length=5_000)
    muted_until = models.DateTimeField(
        null=True, blank=True, help_text="Hidden in the list of groups until then."
    )
    muted_kinds = ArrayField(
        models.TextField(), null=True, help_text="The kinds that the group had when it was muted."
    )

    class Meta(PinnedModel.Meta):
        verbose_name = "dead letter group"
        indexes: ClassVar = [
            models.Index(fields=["-open", "signature"], name="operations_largest_groups")
        ]

    def __str__(self) -> str:
        return f"{self.category} {self.error_type} {self.signature[:8]}"


class LetterGroupHour(PinnedModel):
    """How many dead letters of a group arrived in one hour. Kept for a day."""

    signature = models.CharField(max_length=64)
    hour = models.DateTimeField()
    arrived = models.BigIntegerField()

    class Meta(PinnedModel.Meta):
        constraints: ClassVar = [
            models.UniqueConstraint(
                fields=["signature", "hour"], name="operations_one_count_per_hour"
            )
        ]

    def __str__(self) -> str:
        return f"{self.signature[:8]} {self.hour}: {self.arrived}"


class LetterGroupChange(PinnedModel):
    """A change to a dead letter group's counters that has not been applied yet.

    A trigger on the table of dead letters inserts these rows. Opening or closing a dead letter thus
    never locks the group's row, which thousands of dead letters may share.
    """

    signature = models.CharField(max_length=64)
    kind = models.CharField(max_length=100)
    at = models.DateTimeField(null=True, help_text="When the newest of them arrived.")
    arrived = models.BigIntegerField()
    open = models.BigIntegerField()

    def __str__(self) -> str:
        return f"{self.signature[:8]} {self.open:+}"
