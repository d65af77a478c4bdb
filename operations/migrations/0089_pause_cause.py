"""Adds a column for why a bulk action is paused. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0088_deferred_index")]

    operations = [
        migrations.AddField("replayrun", "pause_cause", models.JSONField(editable=False, null=True))
    ]
