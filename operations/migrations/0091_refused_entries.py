"""Adds a column for whether an audit entry is a refusal. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0090_problem_start")]

    operations = [
        migrations.AddField("auditentry", "refused", models.BooleanField(editable=False, null=True))
    ]
