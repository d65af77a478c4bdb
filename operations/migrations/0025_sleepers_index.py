"""Adds an index with which the admin filters sleeping calls without reading their rows."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently, RemoveIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0024_search_indexes")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["due_at", "kind", "id"],
                condition=models.Q(asleep=True, finished_at__isnull=True),
                name="operations_sleepers",
            ),
        ),
        RemoveIndexConcurrently("operation", "operations_asleep"),
    ]
