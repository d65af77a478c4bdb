"""Lets a deferral store a code for its reason. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0086_services_page")]

    operations = [
        migrations.AddField(
            "operation",
            "deferred_for",
            models.JSONField(null=True, help_text="The code and subject of a deferral."),
        ),
    ]
