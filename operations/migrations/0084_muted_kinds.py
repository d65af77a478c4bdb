"""Lets a muted cause of dead letters record its tasks. No row is rewritten."""

from django.db import migrations, models

from operations.models.array_field import ArrayField
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0083_stored_pages")]

    operations = [
        migrations.AddField(
            "lettergroup",
            "muted_kinds",
            ArrayField(
                models.TextField(),
                null=True,
                help_text="The kinds that the group had when it was muted.",
            ),
        )
    ]
