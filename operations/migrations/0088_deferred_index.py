"""Adds an index for finding deferred calls without reading the backlog."""

from django.db import models
from django.db.models.fields.json import KeyTextTransform, KeyTransform

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0087_deferred_for")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                KeyTextTransform("code", "deferred_for"),
                KeyTransform("since", "deferred_for"),
                condition=models.Q(deferred_for__isnull=False, finished_at__isnull=True),
                name="operations_deferred",
            ),
        ),
    ]
