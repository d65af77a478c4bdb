"""What is left to do for a Celery task that has ended."""

from django.db import migrations, models

from sekali.concurrent_index import SHORT_LOCK_WAIT
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0043_retention")]

    operations = [
        SHORT_LOCK_WAIT,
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
