"""Lets a node record its Celery tasks. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0080_after_the_return")]

    operations = [
        migrations.AddField(
            "node",
            "tasks",
            models.JSONField(null=True, help_text="Its Celery tasks, once it has dispatched."),
        )
    ]
