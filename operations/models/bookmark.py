"""Bookmarks, which let index scans skip calls that have ended while vacuum is held back.

A trigger writes them; see ``operations.store.bookmarks``.
"""

from django.db import models

from operations.models.array_field import ArrayField
from sekali.pinned_model import PinnedModel


class ResourceBookmark(PinnedModel):
    """Where scans for one resource's calls begin, in order to skip those that have ended."""

    resource = models.CharField(max_length=255, primary_key=True)
    first_slot = models.IntegerField(help_text="No running operation has a lower slot.")
    first_seq = models.BigIntegerField(help_text="No pending, running or dead one is older.")
    next_seq = models.BigIntegerField(help_text="Every lower one is committed once `writers` end.")
    writers = ArrayField(models.TextField(), help_text="Transactions that were enqueueing.")
    moved_at = models.DateTimeField()

    class Meta(PinnedModel.Meta):
        default_permissions = ()

    def __str__(self) -> str:
        return self.resource


class KindBookmark(PinnedModel):
    """Unused. The table must stay, because old dumps include it and would not load without it."""

    kind = models.CharField(max_length=100, primary_key=True)
    first_sent_at = models.DateTimeField(help_text="That of the oldest message in the broker.")

    class Meta(PinnedModel.Meta):
        default_permissions = ()

    def __str__(self) -> str:
        return self.kind
