"""Adds which of a user's tokens has sent a call's idempotency key. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration

FIELD = models.TextField(null=True, help_text="Which of the user's tokens has sent the key.")


class Migration(PostgresMigration):
    dependencies = [("operations", "0112_token_of_request")]

    operations = [migrations.AddField("idempotencyrecord", "token_hash", FIELD)]
