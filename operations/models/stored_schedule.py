"""Schedules that are made at run time."""

from typing import ClassVar

from django.conf import settings
from django.db import models

from operations.models.user_field import UserField
from sekali.pinned_model import PinnedModel


class StoredSchedule(PinnedModel):
    """A schedule made at run time, with its arguments.

    ``operations.calling.schedules`` writes these rows.

    They are kept apart from ``Schedule``, because every dispatcher reads that whole table, and
    deletes the rows that no code declares.
    """

    name = models.CharField(max_length=150, unique=True)
    kind = models.CharField(max_length=100)
    every = models.DurationField(null=True)
    cron = models.TextField(blank=True)
    timezone = models.TextField()
    overlap = models.CharField(max_length=10, blank=True, help_text="Empty: as the kind declares.")
    owner = UserField(settings.AUTH_USER_MODEL, models.CASCADE, null=True, related_name="+")
    scope = models.CharField(max_length=255, blank=True)
    priority = models.SmallIntegerField()
    payload = models.JSONField()
    validated = models.TextField(blank=True)
    payload_revision = models.PositiveSmallIntegerField()
    captured = models.JSONField(null=True)
    next_at = models.DateTimeField("next run")
    due_at = models.DateTimeField(
        null=True, help_text="The next run, or later if that was postponed. Empty while paused."
    )
    last_at = models.DateTimeField("last run", null=True)
    last_operation = models.UUIDField(null=True)
    problem = models.TextField(blank=True, help_text="Why the last tick created no operation.")
    #: The start of ``problem`` that Sekali has written. The rest may be a user's text.
    problem_start = models.TextField(db_default="", editable=False)

    class Meta(PinnedModel.Meta):
        # ``kind`` comes first, so that a dispatcher never reads the schedules of removed
        # operations.
        indexes: ClassVar = [models.Index(fields=["kind", "due_at"], name="operations_ticks")]

    def __str__(self) -> str:
        return self.name

    @property
    def paused(self) -> bool:
        return self.due_at is None
