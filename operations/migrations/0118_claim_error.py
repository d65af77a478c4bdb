"""Lets a worker record why it cannot claim calls."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0117_validate_item_states")]

    operations = [
        migrations.AddField(
            "node",
            "claim_error",
            models.TextField(blank=True, db_default="", help_text="Why it cannot claim calls."),
        ),
    ]
