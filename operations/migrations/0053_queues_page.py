"""Adds the model for the admin's page of queues, and the permission to terminate calls."""

from django.db import migrations

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0052_proportional_vacuum")]

    operations = [
        migrations.CreateModel(
            name="Queue",
            fields=[],
            options={"proxy": True, "default_permissions": (), "indexes": [], "constraints": []},
            bases=("operations.brokermark",),
        ),
        migrations.AlterModelOptions(
            name="worker",
            options={
                "default_permissions": (),
                "permissions": (("terminate_operation", "Can terminate running operations"),),
            },
        ),
    ]
