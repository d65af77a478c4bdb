"""Stores the time that workers have spent on each task and operation."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0073_pauses")]

    operations = [
        migrations.AddField(
            "attempttotal",
            "ran",
            models.FloatField(null=True, help_text="The seconds that workers have spent on them."),
        ),
    ]
