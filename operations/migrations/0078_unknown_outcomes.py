"""Adds an index for finding requests with an unknown outcome, including those of 0.10.0."""

from django.db import migrations, models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration

# Mark existing rows without a status, or with a 5xx status, as non-atomic. Only a request without a
# transaction can have committed such a row.
MARK_EARLIER = """
UPDATE operations_storedresponse SET non_atomic = true
WHERE NOT non_atomic AND (status IS NULL OR status >= 500)
"""


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0077_requests")]

    operations = [
        migrations.RunSQL(MARK_EARLIER, migrations.RunSQL.noop),
        AddIndexConcurrently(
            "storedresponse",
            models.Index(
                fields=["created_at"],
                condition=models.Q(non_atomic=True),
                name="operations_response_non_atomic",
            ),
        ),
    ]
