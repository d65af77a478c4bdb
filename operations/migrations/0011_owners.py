"""Supports quotas, and load shedding that first rejects the users with most waiting calls."""

from django.conf import settings
from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models
from django.db.models.functions import Now

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [
        ("operations", "0010_audit_retention"),
        migrations.swappable_dependency(settings.AUTH_USER_MODEL),
    ]

    operations = [
        migrations.AddField(
            model_name="kindcontrol",
            name="shed_owners",
            field=ArrayField(
                base_field=models.TextField(),
                help_text="Load shedding refuses only these users, who have the most waiting. Empty: everybody.",
                null=True,
                size=None,
            ),
        ),
        migrations.CreateModel(
            name="OwnerQuota",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("kind", models.CharField(max_length=100)),
                (
                    "most_open",
                    models.PositiveIntegerField(
                        blank=True,
                        help_text="Operations that have not ended. Empty: as SEKALI_OWNER_OPEN says.",
                        null=True,
                    ),
                ),
                (
                    "most_a_day",
                    models.PositiveIntegerField(
                        blank=True,
                        help_text="New operations within 24 hours. Empty: as SEKALI_OWNER_DAILY says.",
                        null=True,
                    ),
                ),
                ("counted_since", models.DateTimeField(db_default=Now(), editable=False)),
                (
                    "counted",
                    models.PositiveIntegerField(
                        db_default=0,
                        editable=False,
                        help_text="New operations in the 24 hours since then.",
                    ),
                ),
                (
                    "owner",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=models.CASCADE,
                        related_name="+",
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
            ],
            options={
                "verbose_name": "quota",
                "constraints": [
                    models.UniqueConstraint(fields=["owner", "kind"], name="operations_one_quota")
                ],
            },
        ),
    ]
