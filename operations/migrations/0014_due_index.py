"""Replaces the index of due calls by one that the planner uses only for ``due_at``."""

from django.db import models
from django.db.models import F, Q

from sekali.concurrent_index import AddIndexConcurrently, RemoveIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0013_timeline")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                F("due_at"),
                condition=Q(due_at__isnull=False)
                & (Q(state="running") | Q(state="pending", sent_at__isnull=True)),
                name="operations_due_at",
            ),
        ),
        RemoveIndexConcurrently("operation", "operations_due"),
    ]
