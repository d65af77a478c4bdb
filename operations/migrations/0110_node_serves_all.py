"""Records which workers run the operations of every deployment, since their role doesn't tell."""

from django.db import migrations, models

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0109_insert_calls")]

    operations = [
        migrations.AddField(
            "node",
            "serves_all",
            models.BooleanField(
                db_default=False, help_text="It runs the operations of every deployment."
            ),
        ),
    ]
