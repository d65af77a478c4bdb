"""Adds a column beside each of three sentences that were parsed. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0088_deferred_index")]

    operations = [
        migrations.AddField(
            "replayrun", "pause_cause", models.JSONField(editable=False, null=True)
        ),
        migrations.AddField(
            "storedschedule", "problem_start", models.TextField(db_default="", editable=False)
        ),
        migrations.AddField(
            "auditentry", "refused", models.BooleanField(editable=False, null=True)
        ),
    ]
