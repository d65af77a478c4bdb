"""Lets the dispatcher find new signals."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0036_delivered")]

    operations = [
        AddIndexConcurrently(
            "signal",
            models.Index(
                fields=["id"], condition=models.Q(delivered=False), name="operations_undelivered"
            ),
        ),
    ]
