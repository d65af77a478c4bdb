"""Leaves operations without an owner out of the index of filtered lists.

No client lists them. And only a statement that names an owner can use such an index. PostgreSQL 18
also searches an index by a column in its middle, here the state. While it expected an empty table,
it read all that wait from this index, for the claim of one.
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
