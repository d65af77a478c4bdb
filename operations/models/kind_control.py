"""The pauses and limits that apply to a task, an operation or a queue."""

from typing import ClassVar

from django.db import models
from django.db.models import Q
from django.db.models.functions import Now

from operations.formats import celery_kinds
from operations.formats.celery_kinds import QUEUE_CONTROL
from operations.models.array_field import ArrayField
from sekali.pinned_model import PinnedModel


class KindControl(PinnedModel):
    """What operators and load shedding have set for a task, an operation or a queue.

    Without a row, nothing is set. ``store.controls`` writes these rows. The fields from
    ``tokens`` on are the dispatcher's.
    """

    kind = models.CharField(max_length=100, unique=True)
    accepting = models.BooleanField(
        default=True, help_text="New operations are accepted. Repeated requests always are."
    )
    paused = models.BooleanField(default=False, help_text="No operation starts.")
    rate = models.FloatField(
        null=True, blank=True, help_text="The most operations that start in a second."
    )
    max_running = models.PositiveIntegerField(
        null=True, blank=True, help_text="The most operations that run at the same time."
    )
    paused_until = models.DateTimeField(null=True, editable=False, help_text="When its pause ends.")
    resume_rate = models.FloatField(
        null=True, editable=False, help_text="The rate after its pause."
    )
    pause_name = models.TextField(
        db_default="", editable=False, help_text="The same for all that share that rate."
    )
    resumed_at = models.DateTimeField(
        null=True, editable=False, help_text="Since when that rate is in force."
    )
    usual_rate = models.FloatField(
        null=True, editable=False, help_text="The rate that it replaces."
    )
    # Nothing reads ``tokens``, ``refilled_at`` and ``starts``, but dumps have these columns.
    tokens = models.FloatField(db_default=0, help_text="How many operations the rate allows now.")
    refilled_at = models.DateTimeField(db_default=Now())
    starts = ArrayField(
        models.DateTimeField(),
        null=True,
        help_text="The starts that count for the rate, newest first.",
    )
    shed_until = models.DateTimeField(
        null=True, help_text="Load shedding: no new operations are accepted until then."
    )
    shed_owners = ArrayField(
        models.TextField(),
        null=True,
        help_text="Load shedding refuses only these users, who have the most waiting. "
        "Empty: everybody.",
    )
    wait = models.PositiveIntegerField(
        db_default=0, help_text="Seconds after which a refused client may try again."
    )
    unknown_since = models.DateTimeField(
        null=True, editable=False, help_text="Since when no dispatcher has known the kind."
    )
    held_at = models.DateTimeField(
        null=True,
        editable=False,
        help_text="When a pause, a limit or a dependency last held the kind back.",
    )
    retention = models.DurationField(
        null=True, editable=False, help_text="The kind's own retention, as it was last declared."
    )

    class Meta(PinnedModel.Meta):
        constraints: ClassVar = [
            models.CheckConstraint(
                condition=Q(rate__isnull=True) | Q(rate__gt=0), name="operations_rate_is_positive"
            ),
            models.CheckConstraint(
                condition=Q(max_running__isnull=True) | Q(max_running__gte=1),
                name="operations_max_running_is_positive",
            ),
        ]

    def __str__(self) -> str:
        return celery_kinds.task_name(self.kind)

    @property
    def queue(self) -> str:
        """The queue that this row controls, or "" if it controls a task or operation."""
        return self.kind.removeprefix(QUEUE_CONTROL) if self.kind.startswith(QUEUE_CONTROL) else ""
