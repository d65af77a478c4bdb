"""Adds the model for the admin's page of services."""

from django.db import migrations

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0085_shared_rates")]

    operations = [
        migrations.CreateModel(
            name="Service",
            fields=[],
            options={"proxy": True, "default_permissions": (), "indexes": [], "constraints": []},
            bases=("operations.brokermark",),
        ),
    ]
