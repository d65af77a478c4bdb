"""Adds the table of running processes (nodes), and each call's deployment and queue."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [
        ("operations", "0049_abort"),
    ]

    operations = [
        migrations.CreateModel(
            name="Node",
            fields=[
                (
                    "id",
                    models.UUIDField(
                        help_text="New at each start.", primary_key=True, serialize=False
                    ),
                ),
                ("name", models.TextField(help_text="Celery's node name, such as celery@host.")),
                (
                    "role",
                    models.CharField(
                        choices=[
                            ("celery_worker", "celery worker"),
                            ("sekali_worker", "sekali_worker"),
                            ("dispatcher", "dispatch"),
                            ("beat", "celery beat"),
                        ],
                        max_length=20,
                    ),
                ),
                ("deployment", models.TextField(blank=True, db_default="")),
                ("queues", models.JSONField(default=list)),
                ("pool", models.TextField(blank=True, db_default="")),
                (
                    "capacity",
                    models.IntegerField(
                        db_default=0, help_text="How many tasks it can run at once."
                    ),
                ),
                ("started_at", models.DateTimeField()),
                ("seen_at", models.DateTimeField(help_text="Its last sign of life.")),
            ],
            options={
                "abstract": False,
                "required_db_vendor": "postgresql",
            },
        ),
        migrations.AddField(
            model_name="operation",
            name="deployment",
            field=models.TextField(help_text="Who sends this call. Empty: anybody.", null=True),
        ),
        migrations.AddField(
            model_name="operation",
            name="queue",
            field=models.TextField(help_text="The queue of a call's next message.", null=True),
        ),
    ]
