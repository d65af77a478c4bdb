"""Adds the tables of bookmarks: positions from which index scans start, to skip dead rows."""

from django.db import migrations, models

from operations.models.array_field import ArrayField
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0038_count_starts")]

    operations = [
        migrations.CreateModel(
            "ResourceBookmark",
            [
                ("resource", models.CharField(max_length=255, primary_key=True, serialize=False)),
                (
                    "first_slot",
                    models.IntegerField(help_text="No running operation has a lower slot."),
                ),
                (
                    "first_seq",
                    models.BigIntegerField(help_text="No pending, running or dead one is older."),
                ),
                (
                    "next_seq",
                    models.BigIntegerField(
                        help_text="Every lower one is committed once `writers` end."
                    ),
                ),
                (
                    "writers",
                    ArrayField(models.TextField(), help_text="Transactions that were enqueueing."),
                ),
                ("moved_at", models.DateTimeField()),
            ],
            options={"default_permissions": ()},
        ),
        migrations.CreateModel(
            "KindBookmark",
            [
                ("kind", models.CharField(max_length=100, primary_key=True, serialize=False)),
                (
                    "first_sent_at",
                    models.DateTimeField(help_text="That of the oldest message in the broker."),
                ),
            ],
            options={"default_permissions": ()},
        ),
    ]
