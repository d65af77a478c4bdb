"""The retention of each kind."""

from django.db import migrations, models

from sekali.concurrent_index import SHORT_LOCK_WAIT
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0042_run_times")]

    operations = [
        SHORT_LOCK_WAIT,
        migrations.AddField(
            "kindcontrol",
            "retention",
            models.DurationField(
                null=True,
                editable=False,
                help_text="The kind's own retention, as it was last declared.",
            ),
        ),
    ]
