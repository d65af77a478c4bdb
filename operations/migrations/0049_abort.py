"""A function with which a statement stops the COMMIT that was sent behind it."""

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
