"""Adds a column that stores a call's result together with its Python types."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0026_captured")]

    operations = [
        migrations.AddField(
            "operation",
            "returned",
            models.TextField(null=True, help_text="The result, with its types."),
        ),
    ]
