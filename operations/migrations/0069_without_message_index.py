"""Adds an index for the first sleeping or unsent call of each deployment and ``kind``."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0068_held_at")]

    operations = [
        AddIndexConcurrently(
            "operation",
            models.Index(
                models.Func(template="COALESCE(deployment, '')", output_field=models.TextField()),
                models.Func(
                    template="CASE WHEN asleep THEN 'asleep' WHEN parked THEN 'parked' ELSE '' END",
                    output_field=models.TextField(),
                ),
                models.F("kind"),
                models.F("due_at"),
                condition=models.Q(
                    models.Func(
                        template="(asleep OR starts_with(kind, 'celery:')) IS TRUE",
                        output_field=models.BooleanField(),
                    ),
                    finished_at__isnull=True,
                    sent_at__isnull=True,
                ),
                name="operations_without_message",
            ),
        ),
    ]
