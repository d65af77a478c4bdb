"""Adds an index for finding forms' stored HTML responses whose content has expired."""

from django.db import models

from sekali.concurrent_index import AddIndexConcurrently
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0082_encrypted_forms")]

    operations = [
        AddIndexConcurrently(
            "storedresponse",
            models.Index(
                fields=["content_expires_at"],
                condition=models.Q(content_expires_at__isnull=False),
                name="operations_response_pages",
            ),
        ),
    ]
