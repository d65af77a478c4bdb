"""Drops a function and a sequence that nothing uses."""

from importlib import import_module

from django.db import migrations

from sekali.migration import PostgresMigration

first = import_module("operations.migrations.0041_bookmark_trigger")


class Migration(PostgresMigration):
    dependencies = [("operations", "0096_class_paths")]

    operations = [
        migrations.RunSQL("DROP FUNCTION operations_move_kind_bookmark", [first.MOVE_KIND]),
        migrations.RunSQL(
            "DROP SEQUENCE operations_broker_mark", "CREATE SEQUENCE operations_broker_mark"
        ),
    ]
