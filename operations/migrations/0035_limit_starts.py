"""A column for checking an operator's rate limit when an attempt starts."""

from django.db import migrations, models

from operations.models.array_field import ArrayField
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0034_stored_schedules")]

    operations = [
        migrations.AddField(
            "kindcontrol",
            "starts",
            ArrayField(
                models.DateTimeField(),
                null=True,
                help_text="The starts that count for the rate, newest first.",
            ),
        ),
    ]
