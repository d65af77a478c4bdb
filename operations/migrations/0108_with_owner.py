"""Leaves the calls without an owner out of the owners' index, which each of their changes wrote."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently, RemoveIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0107_store_calls")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                models.F("owner"),
                models.OrderBy(models.F("seq"), descending=True),
                condition=models.Q(owner__isnull=False),
                name="operations_with_owner",
            ),
        ),
        RemoveIndexConcurrently("operation", "operations_of_owner"),
    ]
