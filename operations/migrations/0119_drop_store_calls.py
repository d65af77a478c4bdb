"""Removes the procedure that ``operations_insert_calls`` has replaced."""

from importlib import import_module

from django.db import migrations

from sekali.migration import PostgresMigration

PROCEDURE = import_module("operations.migrations.0107_store_calls").PROCEDURE


class Migration(PostgresMigration):
    dependencies = [("operations", "0118_claim_error")]

    operations = [migrations.RunSQL("DROP PROCEDURE operations_store_calls", [PROCEDURE])]
