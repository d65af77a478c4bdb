"""Adds indexes for finding a chord part's result after ``forget()``, or once it has expired."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0064_chord_result_until")]

    operations = [
        AddIndexConcurrently(
            "chordpart", models.Index(fields=["task_id"], name="operations_parts_of_task")
        ),
        AddIndexConcurrently(
            "chordpart",
            models.Index(
                fields=["result_until"],
                condition=models.Q(result_until__isnull=False),
                name="operations_parts_to_erase",
            ),
        ),
    ]
