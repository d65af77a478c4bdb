"""When a dispatcher last reached the broker."""

from typing import ClassVar

from django.db import models

from sekali.pinned_model import PinnedModel


class BrokerMark(PinnedModel):
    """A single row, whose ``confirmed_at`` says when a dispatcher last reached the broker.

    Nothing reads the other columns, but dumps have them.
    """

    id = models.PositiveSmallIntegerField(primary_key=True, default=1)
    number = models.BigIntegerField()
    server = models.CharField(max_length=64, help_text="Run id of the broker's server.")
    confirmed_at = models.DateTimeField()

    class Meta(PinnedModel.Meta):
        constraints: ClassVar = [
            models.CheckConstraint(condition=models.Q(id=1), name="operations_one_broker_mark")
        ]

    def __str__(self) -> str:
        return f"{self.number} on {self.server}"
