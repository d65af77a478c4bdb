"""The state of rate limits. ``operations.store`` writes these tables."""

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
    #: The task or operation that has started, if the rate is that of a dependency.
    taker = models.CharField(max_length=100, null=True)  # noqa: DJ001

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


class _OfDependency(PinnedModel):
    """A row about the limits of a dependency, which is deleted after the time ``until``."""

    id = models.BigAutoField(primary_key=True)
    kind = models.CharField(max_length=100)
    #: The value of ``per``, or an empty string.
    key = models.CharField(max_length=255)
    until = models.DateTimeField()

    class Meta(PinnedModel.Meta):
        abstract = True
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.kind} {self.pk}"


class HeldValue(_OfDependency):
    """The ``Retry-After`` and the circuit breaker of one value of a dependency's ``per``."""

    #: When the current hold began, if there is one.
    held_at = models.DateTimeField()
    retry_at = models.DateTimeField(null=True)
    #: How many attempts in a row have failed.
    failures = models.IntegerField(db_default=0)
    cooldown = models.FloatField(null=True)
    #: When the open breaker allows a trial. NULL while the breaker is closed.
    trial_at = models.DateTimeField(null=True)
    trial_timeout = models.DurationField(null=True)
    #: When the running trial counts as lost.
    trial_until = models.DateTimeField(null=True)
    #: How many calls were released for a trial, and how long the latest may wait for a worker.
    offers = models.IntegerField(db_default=0)
    offered_until = models.DateTimeField(null=True)

    class Meta(_OfDependency.Meta):
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["kind", "key"], name="operations_one_held_value")
        ]
        indexes: ClassVar = [models.Index(fields=["until"], name="operations_values_until")]


class RateTurn(_OfDependency):
    """A task or operation that waits for its turn at the rate of a dependency."""

    taker = models.CharField(max_length=100)
    #: When the taker is late, unless one of its calls has started.
    due_by = models.DateTimeField()

    class Meta(_OfDependency.Meta):
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["kind", "key", "taker"], name="operations_one_turn")
        ]
        indexes: ClassVar = [models.Index(fields=["until"], name="operations_turns_until")]
