"""The steps of a call, and the signals that were sent to the call.

The database deletes both with their call. The migration declares those foreign keys.
"""

from typing import ClassVar

from django.db import models

from operations.models.operation import Operation
from sekali.pinned_model import PinnedModel


class Step(PinnedModel):
    """A finished step, or a wait that has begun."""

    id = models.BigAutoField(primary_key=True)
    operation = models.ForeignKey(
        Operation, models.DO_NOTHING, db_constraint=False, db_index=False, related_name="steps"
    )
    name = models.CharField(max_length=200)
    type = models.CharField(
        max_length=12, help_text="step, call, sleep, signal, children or compensation."
    )
    # The result is text, because jsonb would change the order of a dictionary's keys.
    result = models.TextField(help_text="JSON. For children: how many there are.")
    timed_out = models.BooleanField(default=False)
    until = models.DateTimeField(null=True, help_text="The end of a sleep, or a time-out.")
    attempt = models.PositiveIntegerField()
    started_at = models.DateTimeField()
    finished_at = models.DateTimeField(null=True)

    class Meta(PinnedModel.Meta):
        default_permissions = ()
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["operation", "name"], name="operations_step_name")
        ]
        indexes: ClassVar = [
            models.Index(
                fields=["id"],
                condition=models.Q(finished_at=None, type__in=["children", "compensation"]),
                name="operations_step_parents",
            )
        ]

    def __str__(self) -> str:
        return f"{self.type} {self.name}"


class Signal(PinnedModel):
    """A value for ``claim.wait_for``. It is stored because it may arrive before the wait."""

    id = models.BigAutoField(primary_key=True)
    operation = models.ForeignKey(
        Operation, models.DO_NOTHING, db_constraint=False, db_index=False, related_name="signals"
    )
    name = models.CharField(max_length=200)
    value = models.TextField(help_text="JSON.")
    delivered = models.BooleanField(db_default=True, help_text="The dispatcher has seen it.")
    created_at = models.DateTimeField()

    class Meta(PinnedModel.Meta):
        default_permissions = ()
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["operation", "name"], name="operations_signal_name")
        ]
        indexes: ClassVar = [
            models.Index(
                fields=["id"], condition=models.Q(delivered=False), name="operations_undelivered"
            )
        ]

    def __str__(self) -> str:
        return self.name
