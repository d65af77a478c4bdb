"""When recurring work runs next."""

from django.db import models

from sekali.pinned_model import PinnedModel


class Schedule(PinnedModel):
    """The state of a schedule that code declares. ``calling.schedules`` writes these rows."""

    name = models.CharField(max_length=100, primary_key=True)
    definition = models.TextField(help_text="The cron expression or the interval.")
    paused = models.BooleanField(db_default=False)
    next_at = models.DateTimeField("next run")
    last_at = models.DateTimeField("last run", null=True)
    last_operation = models.UUIDField(null=True)
    declared_at = models.DateTimeField(help_text="When a running process last declared it.")

    def __str__(self) -> str:
        return self.name
