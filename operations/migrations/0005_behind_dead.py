"""Adds dead calls to the index of open calls, since calls of the same resource wait for them."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0004_controls")]

    operations = [
        migrations.RemoveIndex(model_name="operation", name="operations_open"),
        migrations.AddIndex(
            model_name="operation",
            index=models.Index(
                models.F("resource"),
                models.F("state"),
                models.F("seq"),
                condition=models.Q(
                    ("state__in", ("pending", "running")),
                    models.Q(("state", "dead"), models.Q(("resource", ""), _negated=True)),
                    _connector="OR",
                ),
                name="operations_open",
            ),
        ),
    ]
