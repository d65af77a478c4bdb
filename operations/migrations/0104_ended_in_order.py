"""Orders the index of each resource's ended calls, to find a call that has passed a dead one."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently, RemoveIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0103_chord_results")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["resource", "seq"],
                condition=models.Q(finished_at__isnull=False) & ~models.Q(resource=""),
                name="operations_ended_in_order",
            ),
        ),
        RemoveIndexConcurrently("operation", "operations_ended_on"),
    ]
