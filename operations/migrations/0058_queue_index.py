"""Adds an index with which the dispatcher searches one queue at a time for lost messages."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0057_receipts")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                models.Func(template="COALESCE(deployment, '')", output_field=models.TextField()),
                models.Func(template="COALESCE(queue, '')", output_field=models.TextField()),
                models.F("priority"),
                models.F("due_at"),
                condition=models.Q(asleep=False, finished_at__isnull=True)
                & ~models.Q(state="running")
                & models.Q(kind__startswith="celery:", sent_at__isnull=False),
                name="operations_in_queue",
            ),
        ),
    ]
