"""Adds indexes for the ended calls that Celery must be told of, and the results to erase."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0044_task_endings")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["finished_at"],
                condition=models.Q(
                    announced__isnull=True,
                    kind__startswith="celery:",
                    state__in=("dead", "cancelled"),
                ),
                name="operations_unannounced",
            ),
        ),
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["result_until"],
                condition=models.Q(result_until__isnull=False, returned__isnull=False),
                name="operations_kept_results",
            ),
        ),
    ]
