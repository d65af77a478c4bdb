"""The record of workers, dispatchers and beat."""

from django.db import models

from sekali.pinned_model import PinnedModel


class Node(PinnedModel):
    """A running worker of either sort, a dispatcher or beat. Each one writes its own row."""

    class Role(models.TextChoices):
        CELERY_WORKER = "celery_worker", "celery worker"
        SEKALI_WORKER = "sekali_worker", "sekali_worker"
        DISPATCHER = "dispatcher", "dispatch"
        BEAT = "beat", "celery beat"

    id = models.UUIDField(primary_key=True, help_text="New at each start.")
    name = models.TextField(help_text="Celery's node name, such as celery@host.")
    role = models.CharField(max_length=20, choices=Role.choices)
    deployment = models.TextField(blank=True, db_default="")
    queues = models.JSONField(default=list)
    pool = models.TextField(blank=True, db_default="")
    capacity = models.IntegerField(db_default=0, help_text="How many tasks it can run at once.")
    started_at = models.DateTimeField()
    seen_at = models.DateTimeField(help_text="Its last sign of life.")

    def __str__(self) -> str:
        return self.name
