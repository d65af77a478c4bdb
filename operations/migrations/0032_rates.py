"""Columns for deadlines and rate keys, and the tables of rates."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0031_attempt_log")]

    operations = [
        migrations.AddField(
            "operation",
            "expires_at",
            models.DateTimeField(null=True, help_text="The deadline for its first start."),
        ),
        migrations.AddField("operation", "rate_key", models.CharField(max_length=255, null=True)),
        migrations.AddField(
            "operation",
            "throttled",
            models.BooleanField(null=True, help_text="It waits for the rate of its key."),
        ),
        migrations.CreateModel(
            "RateStart",
            [
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("kind", models.CharField(max_length=100)),
                ("key", models.CharField(max_length=255)),
                ("until", models.DateTimeField()),
            ],
            options={"default_permissions": ()},
        ),
        migrations.CreateModel(
            "ThrottledKey",
            [
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("kind", models.CharField(max_length=100)),
                ("key", models.CharField(max_length=255)),
                ("due_at", models.DateTimeField(help_text="When the dispatcher looks at it next.")),
            ],
            options={
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(
                        fields=["kind", "key"], name="operations_one_throttled_key"
                    )
                ],
            },
        ),
    ]
