"""Lets a form store its result encrypted. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration

FIELDS = {
    "encrypted": models.BinaryField(null=True, help_text="The result of a form."),
    "is_page": models.BooleanField(db_default=False, help_text="That result may list errors."),
    "content_expires_at": models.DateTimeField(null=True, help_text="When a page may be deleted."),
    "busy_until": models.DateTimeField(null=True, help_text="A repeat waits for the first click."),
}


class Migration(PostgresMigration):
    dependencies = [("operations", "0081_node_tasks")]

    operations = [
        migrations.AddField("storedresponse", name, field) for name, field in FIELDS.items()
    ]
