"""Stops claims from updating ``KindBookmark``, which no worker has read since 0.4.0."""

from importlib import import_module

from django.db import migrations

from sekali.migration import PostgresMigration

first = import_module("operations.migrations.0041_bookmark_trigger")

AS_BEFORE = first.TRIGGER.partition("CREATE TRIGGER")[0].replace("CREATE", "CREATE OR REPLACE")
FOR_KINDS = f"""
    IF hashint8(NEW.epoch) & 31 = 0 AND {first.READ_COMMITTED} THEN
        PERFORM operations_move_kind_bookmark(NEW.kind);
    END IF;"""


class Migration(PostgresMigration):
    dependencies = [("operations", "0060_batches")]

    # Keep ``operations_move_kind_bookmark()`` until its table is dropped, since a running claim may
    # still call the function.
    operations = [
        migrations.RunSQL(
            [AS_BEFORE.replace(FOR_KINDS, ""), "DELETE FROM operations_kindbookmark"], [AS_BEFORE]
        ),
    ]
