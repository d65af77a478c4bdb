"""Pauses of tasks, operations and queues."""

from django.db import models

from operations.models.array_field import ArrayField
from sekali.pinned_model import PinnedModel


class Pause(PinnedModel):
    """One pause.

    The row stays until the pause has ended and its resume rate is no longer needed.

    ``operations.store.controls.pause_set`` combines these rows into the ``KindControl`` rows, which
    workers check when they claim a call.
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
