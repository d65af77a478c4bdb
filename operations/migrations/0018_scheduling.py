"""Columns for scheduling and long work. All have defaults, so older processes can still insert."""

from django.db import migrations, models

from sekali.migration import PostgresMigration

COLUMNS = {
    "validated": models.TextField(null=True, help_text="The validated input, with its types."),
    "scope": models.CharField(max_length=255, blank=True, db_default=""),
    "priority": models.SmallIntegerField(db_default=0, help_text="Higher ones start first."),
    "run_after": models.DateTimeField(null=True, help_text="The start that the caller asked for."),
    "asleep": models.BooleanField(
        db_default=False, help_text="Scheduled or suspended: no backlog."
    ),
    "unique_key": models.CharField(max_length=255, null=True, help_text="Cleared when it starts."),
    "slot": models.IntegerField(db_default=0, help_text="Its place among those on its resource."),
    "waiting": models.JSONField(null=True, help_text="What a suspended operation waits for."),
    "progress": models.JSONField(null=True),
    "cancel_requested": models.BooleanField(db_default=False),
    "retry_base": models.IntegerField(db_default=0, help_text="Attempts before its latest step."),
    "parent_step": models.BigIntegerField(null=True),
}


class Migration(PostgresMigration):
    dependencies = [("operations", "0017_list_index")]

    operations = [
        *(migrations.AddField("operation", name, field) for name, field in COLUMNS.items()),
        migrations.CreateModel(
            "Schedule",
            [
                ("name", models.CharField(max_length=100, primary_key=True, serialize=False)),
                ("definition", models.TextField(help_text="The cron expression or the interval.")),
                ("paused", models.BooleanField(db_default=False)),
                ("next_at", models.DateTimeField("next run")),
                ("last_at", models.DateTimeField("last run", null=True)),
                ("last_operation", models.UUIDField(null=True)),
                (
                    "declared_at",
                    models.DateTimeField(help_text="When a running process last declared it."),
                ),
            ],
        ),
        migrations.CreateModel(
            "Heartbeat",
            [
                ("operation", models.UUIDField(primary_key=True, serialize=False)),
                ("claimed_by", models.CharField(max_length=255)),
                ("expires_at", models.DateTimeField()),
            ],
        ),
    ]
