"""The state of rate limits. ``operations.states.rates`` writes these tables."""

from typing import ClassVar

from django.db import models

from sekali.pinned_model import PinnedModel


class RateStart(PinnedModel):
    """The start of one attempt, which counts against a rate limit up to the time ``until``."""

    id = models.BigAutoField(primary_key=True)
    kind = models.CharField(max_length=100)
    key = models.CharField(max_length=255)
    until = models.DateTimeField()
    number = models.BigIntegerField(null=True, help_text="One more than that of the one before.")

    class Meta(PinnedModel.Meta):
        default_permissions = ()
        indexes: ClassVar = [
            models.Index(fields=["kind", "key", "until"], name="operations_starts_of_key"),
            models.Index(fields=["until"], name="operations_starts_until"),
        ]

    def __str__(self) -> str:
        return f"{self.kind} {self.key}"


class ThrottledKey(PinnedModel):
    """A ``rate_key`` value that has used up its rate, and whose calls wait for room."""

    id = models.BigAutoField(primary_key=True)
    kind = models.CharField(max_length=100)
    key = models.CharField(max_length=255)
    due_at = models.DateTimeField(help_text="When the dispatcher looks at it next.")

    class Meta(PinnedModel.Meta):
        default_permissions = ()
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["kind", "key"], name="operations_one_throttled_key")
        ]
        indexes: ClassVar = [models.Index(fields=["kind", "due_at"], name="operations_keys_due")]

    def __str__(self) -> str:
        return f"{self.kind} {self.key}"
