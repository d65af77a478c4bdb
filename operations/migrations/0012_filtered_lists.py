"""Adds an index for listing calls by ``kind`` or state, without blocking writes."""

from django.db import models
from django.db.models import F

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0011_owners")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                F("owner"), F("kind"), F("state"), F("seq").desc(), name="operations_filtered"
            ),
        )
    ]
