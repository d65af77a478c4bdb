"""An index for lists of one kind or state. It is built while the platform runs."""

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
