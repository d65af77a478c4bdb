"""Adds ``Signal.delivered``, so that a signal's sender needn't lock the receiving call."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0035_limit_starts")]

    operations = [
        migrations.AddField(
            "signal",
            "delivered",
            models.BooleanField(db_default=True, help_text="The dispatcher has seen it."),
        ),
    ]
