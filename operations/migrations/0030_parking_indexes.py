"""Adds indexes for parked calls, which wait for their resource.

Earlier releases can use the new indexes in place of the removed ones.
"""

from django.db import models
from django.db.models import F, Func, Q

from sekali.concurrent_index import (
    AddIndexConcurrently,
    AddUniqueConcurrently,
    RemoveIndexConcurrently,
    RemoveUniqueConcurrently,
)
from sekali.migration import PostgresMigration

IN_LINE = Q(finished_at__isnull=True, asleep=False) & ~Q(state="running")
LANE = Func(
    template="COALESCE(owner_id::text, '') || ':' || scope", output_field=models.TextField()
)


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0029_parking")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                F("kind"),
                F("parked"),
                F("priority") * -1,
                LANE,
                F("seq"),
                F("due_at"),
                condition=IN_LINE & Q(sent_at__isnull=True),
                name="operations_unsent",
            ),
        ),
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["resource"],
                condition=Q(parked=True, finished_at__isnull=True),
                name="operations_parked",
            ),
        ),
        AddUniqueConcurrently(
            "operation",
            models.UniqueConstraint(
                fields=["kind", "unique_key"],
                condition=Q(unique_key__isnull=False)
                & ~Q(state__in=("done", "failed", "dead", "cancelled")),
                name="operations_one_per_unique_key",
            ),
        ),
        RemoveIndexConcurrently("operation", "operations_outbox"),
        RemoveUniqueConcurrently("operation", "operations_one_waiting_per_unique_key"),
    ]
