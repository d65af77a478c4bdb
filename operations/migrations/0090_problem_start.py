"""Adds a column for Sekali's own part of a schedule's problem. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0089_pause_cause")]

    operations = [
        migrations.AddField(
            "storedschedule", "problem_start", models.TextField(db_default="", editable=False)
        )
    ]
