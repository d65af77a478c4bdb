"""The model that records how far Celery workers have read each queue, to detect lost messages."""

from typing import ClassVar

from django.db import models

from sekali.pinned_model import PinnedModel


class Receipt(PinnedModel):
    """The latest message of one deployment, queue and priority that workers have received.

    A receipt tells the dispatcher which messages have left that queue. If ``receiver`` and
    ``deployment`` differ, it also shows that both names stand for one deployment.
    """

    receiver = models.TextField(help_text="The deployment of the workers.")
    deployment = models.TextField(blank=True, help_text="The deployment of the message.")
    line = models.TextField(blank=True, help_text="Its queue and priority.")
    sent_at = models.DateTimeField()

    class Meta(PinnedModel.Meta):
        default_permissions = ()
        constraints: ClassVar = [
            models.UniqueConstraint(
                fields=["receiver", "deployment", "line"], name="operations_one_receipt_per_line"
            )
        ]

    def __str__(self) -> str:
        return f"{self.line} of {self.deployment}"
