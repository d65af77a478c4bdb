"""Adds the tenant in which a token was issued. No row is rewritten."""

from django.db import migrations, models

from sekali.migration import PostgresMigration

FIELD = models.TextField(null=True, help_text="Where it was issued. Empty: outside a tenant.")


class Migration(PostgresMigration):
    dependencies = [("operations", "0100_client_of_request")]

    operations = [migrations.AddField("apitoken", "tenant", FIELD)]
