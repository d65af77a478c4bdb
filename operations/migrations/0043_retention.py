"""Stores the ``retention`` option of each task and operation."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0042_run_times")]

    operations = [
        migrations.AddField(
            "kindcontrol",
            "retention",
            models.DurationField(
                null=True,
                editable=False,
                help_text="The kind's own retention, as it was last declared.",
            ),
        ),
    ]
