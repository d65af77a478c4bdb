"""Adds an index with which pruning finds ended Celery calls that still have their arguments."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0050_nodes")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["kind", "finished_at"],
                condition=models.Q(
                    finished_at__isnull=False,
                    payload__celery__has_key="delivery_info",
                    state__in=("done", "failed"),
                ),
                name="operations_kept_arguments",
            ),
        ),
    ]
