"""Stores the ids of an alert, so that any process can close an alert that another has opened."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0065_chord_part_indexes")]

    operations = [
        migrations.AddField(
            "notice",
            "alert_ids",
            models.JSONField(null=True, help_text="What the receiver needs to close its alert."),
        ),
    ]
