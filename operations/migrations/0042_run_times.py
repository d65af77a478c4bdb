"""Adds run times for a task's admin page, and the permissions to signal and to rerun calls."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0041_bookmark_trigger")]

    operations = [
        migrations.AddField(
            "attempttotal",
            "run_times",
            models.JSONField(null=True, help_text="How many attempts are in each bucket."),
        ),
        migrations.AlterModelOptions(
            name="operation",
            options={
                "permissions": [
                    ("cancel_any_operation", "Can cancel operations of others"),
                    ("run_operation", "Can run operations now"),
                    ("signal_operation", "Can send signals to operations"),
                    ("rerun_operation", "Can run ended operations again"),
                ]
            },
        ),
    ]
