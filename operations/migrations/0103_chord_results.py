"""Keeps the results in a failed chord for as long as one of its parts can be replayed.

A ``result_until`` in the past stays, since ``forget()`` may have set it.
"""

from django.db import migrations, models

from sekali.migration import PostgresMigration

KEEP = "UPDATE operations_chordpart SET result_until = NULL WHERE result_until > clock_timestamp()"


class Migration(PostgresMigration):
    dependencies = [("operations", "0102_encrypted_steps")]

    operations = [
        migrations.AlterField(
            "chordpart",
            "result_until",
            models.DateTimeField(null=True, help_text="When forget() was called."),
        ),
        migrations.AlterField(
            "deadletter",
            "replaced_payload",
            models.JSONField(
                null=True, help_text="The payload before an edit, or before a retry changed it."
            ),
        ),
        migrations.RunSQL(KEEP, migrations.RunSQL.noop),
    ]
