"""Lets the search by argument skip the calls whose arguments are erased."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0053_queues_page")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["id"],
                condition=models.Q(
                    finished_at__isnull=False,
                    payload__celery__has_key="delivery_info",
                ),
                name="operations_searchable",
            ),
        ),
    ]
