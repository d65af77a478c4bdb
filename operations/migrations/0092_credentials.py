"""Adds a column for the hashed credentials of a client without a user. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration

FIELD = models.TextField(null=True, help_text="A keyed hash, for a client without a user.")


class Migration(PostgresMigration):
    dependencies = [("operations", "0091_refused_entries")]

    operations = [migrations.AddField("storedresponse", "credentials", FIELD)]
