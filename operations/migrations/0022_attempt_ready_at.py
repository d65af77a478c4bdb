"""Adds ``Attempt.ready_at``, the time from which an attempt could have started.

A backlog waits in the database, so the time of a call's message doesn't show the whole wait.
"""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0021_steps")]

    operations = [
        migrations.AddField(
            "attempt",
            "ready_at",
            models.DateTimeField(null=True, help_text="Since when it could have started."),
        ),
    ]
