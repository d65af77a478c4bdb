"""Pauses of kinds and queues."""

from django.db import models

from operations.models.array_field import ArrayField
from sekali.pinned_model import PinnedModel


class Pause(PinnedModel):
    """One pause, until it has ended and its rate is no longer needed.

    ``operations.controls.pause_set`` sums these rows up in the controls, which claims read.
    """

    key = models.TextField(unique=True, help_text="The same whenever the same thing is paused.")
    patterns = ArrayField(
        models.TextField(), default=list, help_text="What the operator has named, if that is known."
    )
    holds = ArrayField(models.TextField(), default=list, help_text="The controls that it pauses.")
    slows = ArrayField(
        models.TextField(), default=list, help_text="The kinds that resume at its rate."
    )
    paused_until = models.DateTimeField(null=True, help_text="When it ends by itself.")
    resume_rate = models.FloatField(null=True, help_text="The starts per second after its end.")
    reason = models.TextField(default="")

    class Meta(PinnedModel.Meta):
        default_permissions = ()

    def __str__(self) -> str:
        return self.key

    @property
    def paused(self) -> bool:
        return bool(self.holds)
