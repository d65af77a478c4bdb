"""Adds a function that raises an error, to stop a COMMIT that was sent in the same batch."""

from django.db import migrations

from sekali.migration import PostgresMigration

ABORT = """
CREATE FUNCTION operations_abort(reason text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RAISE SQLSTATE 'SK001' USING MESSAGE = reason;
END $$
"""


class Migration(PostgresMigration):
    dependencies = [("operations", "0048_eager_vacuum")]

    operations = [migrations.RunSQL(ABORT, "DROP FUNCTION operations_abort")]
