"""Leaves calls without an owner out of the index for filtered lists.

No client lists such calls, and now only a query that names an owner can use the index. That matters
because PostgreSQL 18 can also search an index by a middle column, here the state. While it expected
an empty table, it read all waiting calls from this index to claim one.
"""

from django.db import models
from django.db.models import F, Q

from sekali.concurrent_index import AddIndexConcurrently, RemoveIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0016_validate_columns_fit_state")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                F("owner"),
                F("kind"),
                F("state"),
                F("seq").desc(),
                condition=Q(owner__isnull=False),
                name="operations_list",
            ),
        ),
        RemoveIndexConcurrently("operation", "operations_filtered"),
    ]
