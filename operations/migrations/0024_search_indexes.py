"""The indexes of the admin's search and lists."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False
    dependencies = [
        ("operations", "0023_admin_pages"),
    ]

    operations = [
        AddIndexConcurrently(
            model_name="idempotencyrecord",
            index=models.Index(fields=["key"], name="operations_key"),
        ),
        AddIndexConcurrently(
            model_name="operation",
            index=models.Index(
                condition=models.Q(("finished_at__isnull", False), ("state", "done")),
                fields=["kind", "id"],
                name="operations_done",
            ),
        ),
        AddIndexConcurrently(
            model_name="operation",
            index=models.Index(
                condition=models.Q(
                    ("finished_at__isnull", False), ("state__in", ("failed", "dead", "cancelled"))
                ),
                fields=["state", "id", "kind"],
                name="operations_not_done",
            ),
        ),
        AddIndexConcurrently(
            model_name="operation",
            index=models.Index(
                condition=models.Q(
                    ("finished_at__isnull", False), models.Q(("resource", ""), _negated=True)
                ),
                fields=["resource"],
                name="operations_ended_on",
            ),
        ),
        AddIndexConcurrently(
            model_name="operation",
            index=models.Index(
                condition=models.Q(("request_id", ""), _negated=True),
                fields=["request_id"],
                name="operations_of_request",
            ),
        ),
        AddIndexConcurrently(
            model_name="operation",
            index=models.Index(
                condition=models.Q(("asleep", True), ("waiting__isnull", False)),
                fields=["due_at"],
                name="operations_suspended",
            ),
        ),
    ]
