"""Stores successes not yet reported to Celery, and whether a dead call's function finished."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0079_requests_page")]

    operations = [
        migrations.CreateModel(
            "UnreportedSuccess",
            [
                ("operation_id", models.UUIDField(primary_key=True, serialize=False)),
                ("kind", models.CharField(max_length=100)),
                ("deployment", models.TextField(null=True)),
                ("canvas", models.TextField(null=True)),
                (
                    "report",
                    models.TextField(
                        help_text="The call, its value and its unsent links, as JSON."
                    ),
                ),
                (
                    "is_pickled",
                    models.BooleanField(help_text="Only a worker of the project may read it."),
                ),
                ("has_links", models.BooleanField(help_text="Some of its links are not sent yet.")),
                ("reason", models.TextField(help_text="The error of the last try.")),
                ("created_at", models.DateTimeField()),
                (
                    "due_at",
                    models.DateTimeField(
                        null=True, help_text="The next try. Empty once it is given up."
                    ),
                ),
                (
                    "expires_at",
                    models.DateTimeField(null=True, help_text="When the dispatcher gives up."),
                ),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "required_db_vendor": "postgresql",
                "indexes": [models.Index(fields=["due_at"], name="operations_unreported_due")],
            },
        ),
        migrations.AddField(
            "deadletter",
            "function_finished",
            models.BooleanField(
                null=True, help_text="True: its writes have stayed, and a replay runs it again."
            ),
        ),
        migrations.AddField(
            "deadletter",
            "links_sent",
            models.CharField(
                max_length=4,
                choices=[("all", "All"), ("some", "Some"), ("none", "None")],
                blank=True,
                db_default="",
                help_text="Empty unless the function had finished, and has links.",
            ),
        ),
    ]
