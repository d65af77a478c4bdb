"""Stores when an operator's pause ends, and at which rate the paused calls then resume."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0072_unclaimed_index")]

    operations = [
        migrations.AddField(
            "kindcontrol",
            "paused_until",
            models.DateTimeField(null=True, editable=False, help_text="When its pause ends."),
        ),
        migrations.AddField(
            "kindcontrol",
            "resume_rate",
            models.FloatField(null=True, editable=False, help_text="The rate after its pause."),
        ),
        migrations.AddField(
            "kindcontrol",
            "pause_name",
            models.TextField(
                db_default="", editable=False, help_text="The same for all that share that rate."
            ),
        ),
        migrations.AddField(
            "kindcontrol",
            "resumed_at",
            models.DateTimeField(
                null=True, editable=False, help_text="Since when that rate is in force."
            ),
        ),
        migrations.AddField(
            "kindcontrol",
            "usual_rate",
            models.FloatField(null=True, editable=False, help_text="The rate that it replaces."),
        ),
    ]
