"""Adds an index of dead letters by cause and ``kind``, for notifications."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0066_alert_ids")]

    operations = [
        AddIndexConcurrently(
            "deadletter",
            models.Index(fields=["signature", "kind", "state"], name="operations_letters_of_cause"),
        ),
    ]
