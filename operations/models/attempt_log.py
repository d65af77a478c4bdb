"""The logs of attempts. The database deletes a call's logs with the call, as it does its steps."""

from django.db import models

from operations.models.operation import Operation
from sekali.pinned_model import PinnedModel


class AttemptLog(PinnedModel):
    """The log records of one attempt. ``running.attempts.stored_log`` writes these rows."""

    id = models.BigAutoField(primary_key=True)
    operation = models.ForeignKey(
        Operation, models.DO_NOTHING, db_constraint=False, related_name="logs"
    )
    attempt = models.PositiveIntegerField()
    started_at = models.DateTimeField()
    text = models.TextField()

    #: The attempts that ``attempt`` leaves out, because each replay starts again at 1.
    before_replay = 0

    class Meta(PinnedModel.Meta):
        default_permissions = ("view",)

    def __str__(self) -> str:
        return f"Log of attempt {self.before_replay + self.attempt}"
