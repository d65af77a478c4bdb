"""The history of each call's attempts."""

from typing import ClassVar

from django.db import models

from operations.formats.choices import INTERRUPTED, Outcome
from operations.models.operation import Operation
from sekali import hidden_text
from sekali.pinned_model import PinnedModel

#: Selects the attempts whose ``is_interruption`` is true.
INTERRUPTION = models.Q(outcome=Outcome.REVOKED, error_type=INTERRUPTED)


class Attempt(PinnedModel):
    """One ended attempt. The statement that ends it writes this row."""

    operation = models.ForeignKey(
        Operation, on_delete=models.CASCADE, db_index=False, related_name="history"
    )
    epoch = models.BigIntegerField()
    kind = models.CharField(max_length=100)
    worker = models.CharField(max_length=255)
    ready_at = models.DateTimeField(null=True, help_text="Since when it could have started.")
    queued_at = models.DateTimeField(null=True)
    started_at = models.DateTimeField()
    finished_at = models.DateTimeField()
    outcome = models.CharField(max_length=10, choices=Outcome.choices)
    category = models.CharField(max_length=12, blank=True, default="")
    dependency = models.CharField(max_length=100, blank=True, default="")
    error_type = models.CharField(max_length=200, blank=True, default="")
    message = models.TextField(blank=True, default="")
    details = models.JSONField(
        null=True,
        help_text="``calls`` of dependencies, and the cache entries that it ``invalidated``.",
    )
    next_delay = models.FloatField(null=True, help_text="Seconds until the next attempt.")

    class Meta(PinnedModel.Meta):
        constraints: ClassVar = [
            models.UniqueConstraint(
                fields=["operation", "epoch"], name="operations_one_attempt_per_claim"
            ),
            models.CheckConstraint(
                condition=models.Q(outcome__in=Outcome.values),
                name="operations_outcome_is_known",
            ),
        ]
        indexes: ClassVar = [models.Index(fields=["finished_at"], name="operations_attempt_end")]

    def __str__(self) -> str:
        return f"{self.outcome} {self.operation_id}"

    @property
    def is_interruption(self) -> bool:
        """Whether the attempt was stopped from outside, and so doesn't count as an error."""
        return self.outcome == Outcome.REVOKED and self.error_type == INTERRUPTED

    @property
    def shown_outcome(self) -> str:
        """The outcome to display, which is "interrupted" for an interruption.

        The stored value, "revoked", would suggest that somebody has cancelled the call.
        """
        return "interrupted" if self.is_interruption else self.outcome

    @property
    def shown_error_type(self) -> str:
        """The error's type or code. A refusal's stored code may be a message."""
        is_message = self.outcome == Outcome.REFUSED and not hidden_text.is_code(self.error_type)
        return "Refused" if is_message else self.error_type
