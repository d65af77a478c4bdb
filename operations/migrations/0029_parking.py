"""Adds the column ``parked``, which marks calls that wait for their resource."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0028_on_failure")]

    operations = [
        migrations.AddField(
            "operation",
            "parked",
            models.BooleanField(db_default=False, help_text="It waits for its resource."),
        ),
    ]
