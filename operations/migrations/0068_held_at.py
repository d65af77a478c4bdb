"""Lets the wait for a worker count from the end of a pause, a limit or a dependency's outage."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0067_letters_of_cause")]

    operations = [
        migrations.AddField(
            "kindcontrol",
            "held_at",
            models.DateTimeField(
                null=True,
                editable=False,
                help_text="When a pause, a limit or a dependency last held the kind back.",
            ),
        ),
    ]
