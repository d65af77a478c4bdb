"""Adds columns to calls, for the context that middleware captures and for ``on_failure``."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0025_sleepers_index")]

    operations = [
        migrations.AddField(
            "operation",
            "captured",
            models.JSONField(null=True, help_text="What each middleware took from the caller."),
        ),
        migrations.AddField(
            "operation",
            "on_failure",
            models.BooleanField(
                null=True,
                help_text="True: a failure creates another operation. False: it has done so.",
            ),
        ),
    ]
