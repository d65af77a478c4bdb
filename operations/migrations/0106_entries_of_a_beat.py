"""Lets each beat record what its entries call, so that ``doctor`` can compare two beats."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0105_deployment_of_failure")]

    operations = [
        migrations.AddField(
            "node",
            "entries",
            models.JSONField(
                null=True, help_text="A beat's digest of each entry, by application and name."
            ),
        ),
    ]
