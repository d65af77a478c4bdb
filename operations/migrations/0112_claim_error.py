"""Lets a worker record why it cannot claim calls."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0111_no_writers_of_0_17")]

    operations = [
        migrations.AddField(
            "node",
            "claim_error",
            models.TextField(blank=True, db_default="", help_text="Why it cannot claim calls."),
        ),
    ]
