"""Stores the responses of ``@idempotent`` views."""

from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0075_pause_rows")]

    operations = [
        migrations.CreateModel(
            "StoredResponse",
            [
                (
                    "id",
                    models.UUIDField(
                        primary_key=True,
                        serialize=False,
                        help_text="A hash of the user, the scope and the key.",
                    ),
                ),
                ("key", models.TextField()),
                ("owner", models.TextField(blank=True, help_text="The primary key of the user.")),
                (
                    "fingerprint",
                    models.TextField(help_text="SHA-256 of the method, the URL and the content."),
                ),
                (
                    "status",
                    models.SmallIntegerField(
                        null=True, help_text="Empty until the view has ended."
                    ),
                ),
                ("headers", models.JSONField(null=True)),
                (
                    "body",
                    models.BinaryField(
                        null=True, help_text="Empty if the response cannot be repeated."
                    ),
                ),
                (
                    "calls",
                    ArrayField(
                        models.UUIDField(), null=True, help_text="The operations of the request."
                    ),
                ),
                ("created_at", models.DateTimeField()),
                ("expires_at", models.DateTimeField()),
            ],
            options={
                "abstract": False,
                "default_permissions": (),
                "required_db_vendor": "postgresql",
                "indexes": [
                    models.Index(fields=["expires_at"], name="operations_response_expiry"),
                    models.Index(fields=["key"], name="operations_response_key"),
                ],
            },
        ),
    ]
