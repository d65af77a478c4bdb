"""Running totals of attempts and dead letters, which remain after those rows are pruned.

A *ledger* is a table whose rows are added up. ``store.housekeeping.ledger_totals`` writes the
totals.
"""

from typing import ClassVar

from django.db import models

from operations.models.array_field import ArrayField
from sekali.pinned_model import PinnedModel


class LedgerTotal(PinnedModel):
    """A total over all attempts or dead letters ever stored, for one combination of labels."""

    name = models.CharField(max_length=40)
    labels = ArrayField(models.TextField())
    value = models.FloatField()

    class Meta(PinnedModel.Meta):
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["name", "labels"], name="operations_one_ledger_total")
        ]

    def __str__(self) -> str:
        return f"{self.name} {self.labels}"


class LedgerPosition(PinnedModel):
    """Up to which id the rows of attempts or of dead letters have been added to the totals."""

    ledger = models.CharField(max_length=40, primary_key=True)
    counted = models.BigIntegerField(help_text="The totals contain the rows up to this id.")
    seen = models.BigIntegerField(help_text="The highest id when the ledger was looked at last.")
    seen_by = models.BigIntegerField(
        help_text="The transaction that looked. Every row up to `seen` is of an earlier one."
    )

    def __str__(self) -> str:
        return self.ledger


class AttemptTotal(PinnedModel):
    """Totals of a task's or operation's attempts in one minute or hour, for the admin's charts."""

    span = models.PositiveIntegerField(help_text="60 or 3600 seconds.")
    at = models.DateTimeField()
    kind = models.CharField(max_length=100)
    attempts = models.BigIntegerField()
    done = models.BigIntegerField()
    errors = models.BigIntegerField()
    waited = models.FloatField()
    ran = models.FloatField(null=True, help_text="The seconds that workers have spent on them.")
    run_times = models.JSONField(null=True, help_text="How many attempts are in each bucket.")

    class Meta(PinnedModel.Meta):
        default_permissions = ()
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["span", "at", "kind"], name="operations_one_total")
        ]

    def __str__(self) -> str:
        return f"{self.kind} {self.at}"
