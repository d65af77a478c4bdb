"""Adds indexes for finding the calls of a Celery canvas or group."""

import django.db.models.fields.json
from django.conf import settings
from django.db import migrations, models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [
        ("operations", "0055_chords"),
        migrations.swappable_dependency(settings.AUTH_USER_MODEL),
    ]

    operations = [
        AddIndexConcurrently(
            model_name="operation",
            index=models.Index(
                django.db.models.fields.json.KeyTextTransform("id", "canvas"),
                models.F("seq"),
                condition=models.Q(("canvas__isnull", False)),
                name="operations_of_canvas",
            ),
        ),
        AddIndexConcurrently(
            model_name="operation",
            index=models.Index(
                django.db.models.fields.json.KeyTextTransform("group", "canvas"),
                condition=models.Q(("canvas__isnull", False)),
                name="operations_of_group",
            ),
        ),
    ]
