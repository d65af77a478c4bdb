"""A column for the result with its types."""

from django.db import migrations, models

from sekali.concurrent_index import SHORT_LOCK_WAIT
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0026_captured")]

    operations = [
        SHORT_LOCK_WAIT,
        migrations.AddField(
            "operation",
            "returned",
            models.TextField(null=True, help_text="The result, with its types."),
        ),
    ]
