"""A backlog waits in the database, so the time of the message does not show how long."""

from django.db import migrations, models

from sekali.concurrent_index import SHORT_LOCK_WAIT
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0021_steps")]

    operations = [
        SHORT_LOCK_WAIT,
        migrations.AddField(
            "attempt",
            "ready_at",
            models.DateTimeField(null=True, help_text="Since when it could have started."),
        ),
    ]
