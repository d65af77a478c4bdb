"""Adds which of a user's tokens has sent an idempotency key. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration

HELP = "Which of the user's tokens has sent the key."


class Migration(PostgresMigration):
    dependencies = [("operations", "0111_no_writers_of_0_17")]

    operations = [
        migrations.AddField(model, "token_hash", models.TextField(null=True, help_text=HELP))
        for model in ("storedresponse", "idempotencyrecord")
    ]
