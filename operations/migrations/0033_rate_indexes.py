"""Indexes for deadlines and rates."""

from django.db import models
from django.db.models import F, Q

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0032_rates")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                F("kind"),
                F("rate_key"),
                F("priority") * -1,
                F("seq"),
                condition=Q(throttled=True, finished_at__isnull=True),
                name="operations_throttled",
            ),
        ),
        AddIndexConcurrently(
            "operation",
            models.Index(
                fields=["expires_at"],
                condition=Q(expires_at__isnull=False, epoch__isnull=True, finished_at__isnull=True),
                name="operations_expiring",
            ),
        ),
        AddIndexConcurrently(
            "ratestart",
            models.Index(fields=["kind", "key", "until"], name="operations_starts_of_key"),
        ),
        AddIndexConcurrently(
            "ratestart", models.Index(fields=["until"], name="operations_starts_until")
        ),
        AddIndexConcurrently(
            "throttledkey", models.Index(fields=["kind", "due_at"], name="operations_keys_due")
        ),
    ]
