"""Stores whether Celery has been told that a call has ended, and when to erase its result."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0043_retention")]

    operations = [
        migrations.AddField(
            "operation",
            "announced",
            models.BooleanField(null=True, help_text="Celery knows that this task has ended."),
        ),
        migrations.AddField(
            "operation",
            "result_until",
            models.DateTimeField(null=True, help_text="When the result of a task is erased."),
        ),
    ]
