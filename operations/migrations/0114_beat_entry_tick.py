"""Lets beats agree on the keys of a tick, although their entries have different options."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0113_token_of_key")]

    operations = [
        migrations.AddField(
            "beatentry",
            "tick",
            models.JSONField(null=True, help_text="Which beat's keys the latest tick has."),
        ),
    ]
