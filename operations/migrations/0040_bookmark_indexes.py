"""Adds indexes in which a scan can skip claimed calls, and calls that wait for a resource.

Earlier releases can use the new indexes in place of the removed ones.
"""

from django.db import models
from django.db.models import Q

from sekali.concurrent_index import AddIndexConcurrently, RemoveIndexConcurrently
from sekali.migration import PostgresMigration

IN_LINE = Q(finished_at__isnull=True, asleep=False) & ~Q(state="running")


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0039_bookmarks")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["kind", "sent_at"],
                condition=IN_LINE & Q(sent_at__isnull=False),
                name="operations_in_broker",
            ),
        ),
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["resource", "kind", "-cancel_requested", "seq"],
                condition=Q(parked=True, finished_at__isnull=True),
                name="operations_parked_kinds",
            ),
        ),
        RemoveIndexConcurrently("operation", "operations_sent"),
        RemoveIndexConcurrently("operation", "operations_parked"),
    ]
