"""Successes not yet reported to Celery. Only ``operations.store`` writes these rows."""

from typing import ClassVar

from django.db import models

from sekali.pinned_model import PinnedModel


class UnreportedSuccess(PinnedModel):
    """A successful call whose result or links could not reach the result backend or the broker.

    The row has all that the dispatcher needs to try again, because the call may be pruned first.
    """

    operation_id = models.UUIDField(primary_key=True)
    kind = models.CharField(max_length=100)
    deployment = models.TextField(null=True)  # noqa: DJ001
    canvas = models.TextField(null=True)  # noqa: DJ001
    report = models.TextField(help_text="The call, its value and its unsent links, as JSON.")
    is_pickled = models.BooleanField(help_text="Only a worker of the project may read it.")
    has_links = models.BooleanField(help_text="Some of its links are not sent yet.")
    reason = models.TextField(help_text="The error of the last try.")
    created_at = models.DateTimeField()
    due_at = models.DateTimeField(null=True, help_text="The next try. Empty once it is given up.")
    expires_at = models.DateTimeField(null=True, help_text="When the dispatcher gives up.")

    class Meta(PinnedModel.Meta):
        default_permissions = ()
        indexes: ClassVar = [models.Index(fields=["due_at"], name="operations_unreported_due")]

    def __str__(self) -> str:
        return f"{self.kind} {self.operation_id}"
