"""A table for schedules that are made at run time."""

from django.conf import settings
from django.db import migrations, models

from sekali.migration import PostgresMigration

OWNER = models.ForeignKey(settings.AUTH_USER_MODEL, models.CASCADE, null=True, related_name="+")
OVERLAP = "Empty: as the kind declares."
DUE_AT = "The next run, or later if that was postponed. Empty while paused."
PROBLEM = "Why the last tick created no operation."
ID = models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")


class Migration(PostgresMigration):
    dependencies = [("operations", "0033_rate_indexes")]

    operations = [
        migrations.CreateModel(
            "StoredSchedule",
            [
                ("id", ID),
                ("name", models.CharField(max_length=150, unique=True)),
                ("kind", models.CharField(max_length=100)),
                ("every", models.DurationField(null=True)),
                ("cron", models.TextField(blank=True)),
                ("timezone", models.TextField()),
                ("overlap", models.CharField(max_length=10, blank=True, help_text=OVERLAP)),
                ("owner", OWNER),
                ("scope", models.CharField(max_length=255, blank=True)),
                ("priority", models.SmallIntegerField()),
                ("payload", models.JSONField()),
                ("validated", models.TextField(blank=True)),
                ("payload_revision", models.PositiveSmallIntegerField()),
                ("captured", models.JSONField(null=True)),
                ("next_at", models.DateTimeField("next run")),
                ("due_at", models.DateTimeField(null=True, help_text=DUE_AT)),
                ("last_at", models.DateTimeField("last run", null=True)),
                ("last_operation", models.UUIDField(null=True)),
                ("problem", models.TextField(blank=True, help_text=PROBLEM)),
            ],
            options={"indexes": [models.Index(fields=["kind", "due_at"], name="operations_ticks")]},
        ),
    ]
