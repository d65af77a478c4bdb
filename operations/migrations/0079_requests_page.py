"""Adds the admin's page of requests, and the permission to decide on an unknown outcome."""

from django.db import migrations

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0078_unknown_outcomes")]

    operations = [
        migrations.CreateModel(
            name="Requests",
            fields=[],
            options={
                "verbose_name": "request",
                "permissions": (
                    ("settle_request", "Can free or check requests with an unknown outcome"),
                ),
                "abstract": False,
                "proxy": True,
                "default_permissions": (),
                "required_db_vendor": "postgresql",
                "indexes": [],
                "constraints": [],
            },
            bases=("operations.storedresponse",),
        ),
    ]
