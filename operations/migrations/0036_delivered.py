"""A column for signals whose sender does not lock the receiver."""

from django.db import migrations, models

from sekali.concurrent_index import SHORT_LOCK_WAIT
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0035_limit_starts")]

    operations = [
        SHORT_LOCK_WAIT,
        migrations.AddField(
            "signal",
            "delivered",
            models.BooleanField(db_default=True, help_text="The dispatcher has seen it."),
        ),
    ]
