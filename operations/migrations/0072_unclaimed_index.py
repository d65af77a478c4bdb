"""Adds an index of the open Celery calls of which three or more messages led to no claim."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0071_bulk_run_indexes")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["kind"],
                condition=models.Q(finished_at__isnull=True, unclaimed__gte=3),
                name="operations_unclaimed",
            ),
        ),
    ]
