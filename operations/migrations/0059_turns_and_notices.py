"""Stores which node dispatches, the entries of Celery beat, and notifications about problems."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [
        ("operations", "0058_queue_index"),
    ]

    operations = [
        migrations.AddField(
            model_name="node",
            name="abilities",
            field=models.JSONField(default=list, help_text="What it can dispatch."),
        ),
        migrations.AddField(
            model_name="node",
            name="dispatches",
            field=models.BooleanField(db_default=False),
        ),
        migrations.AddField(
            model_name="node",
            name="in_line_since",
            field=models.DateTimeField(help_text="The earliest one dispatches.", null=True),
        ),
        migrations.AddField(
            model_name="node",
            name="steady_since",
            field=models.DateTimeField(
                help_text="Since when it knows of no outage of the database.", null=True
            ),
        ),
        migrations.AddField(
            model_name="node",
            name="stopped",
            field=models.BooleanField(db_default=False, help_text="It has shut down in order."),
        ),
        migrations.CreateModel(
            name="BeatEntry",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("deployment", models.TextField(blank=True)),
                (
                    "app",
                    models.TextField(blank=True, help_text="The name of the Celery application."),
                ),
                ("name", models.TextField()),
                ("task", models.TextField()),
                ("schedule", models.TextField()),
                (
                    "due_at",
                    models.DateTimeField(
                        help_text="Empty if it can change while beat runs.", null=True
                    ),
                ),
                ("last_at", models.DateTimeField(null=True)),
                ("last_task_id", models.TextField(blank=True)),
                (
                    "error",
                    models.TextField(
                        blank=True, help_text="Why beat could not make its latest call."
                    ),
                ),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "required_db_vendor": "postgresql",
                "constraints": [
                    models.UniqueConstraint(
                        fields=("deployment", "app", "name"), name="operations_one_beat_entry"
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="Notice",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("deployment", models.TextField(blank=True)),
                (
                    "receiver",
                    models.CharField(help_text="A digest, since URLs hold secrets.", max_length=64),
                ),
                ("source", models.TextField(help_text="The check that has found the problem.")),
                (
                    "subject",
                    models.TextField(help_text="What tells it from the check's other problems."),
                ),
                ("problem", models.TextField()),
                ("action", models.TextField()),
                ("link", models.TextField(blank=True)),
                ("began_at", models.DateTimeField()),
                ("ended_at", models.DateTimeField(null=True)),
                ("told", models.BooleanField(help_text="The receiver has heard that it began.")),
                (
                    "taken_until",
                    models.DateTimeField(
                        help_text="No other process sends it until then.", null=True
                    ),
                ),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "required_db_vendor": "postgresql",
                "constraints": [
                    models.UniqueConstraint(
                        fields=("deployment", "receiver", "source", "subject"),
                        name="operations_one_notice",
                    )
                ],
            },
        ),
    ]
