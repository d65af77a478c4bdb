"""Adds which of a user's tokens has sent a stored request. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration

FIELD = models.TextField(null=True, help_text="Which of the user's tokens has sent the key.")


class Migration(PostgresMigration):
    dependencies = [("operations", "0111_no_writers_of_0_17")]

    operations = [migrations.AddField("storedresponse", "token_hash", FIELD)]
