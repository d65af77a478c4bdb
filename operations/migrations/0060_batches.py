"""Stores the size of the batch in which a call last ran, and the limit for its next batch."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0059_turns_and_notices")]

    operations = [
        migrations.AddField(
            "operation",
            "batch_size",
            models.SmallIntegerField(null=True, help_text="The items in its last batch."),
        ),
        migrations.AddField(
            "operation",
            "batch_limit",
            models.SmallIntegerField(null=True, help_text="The most in its next batch."),
        ),
    ]
