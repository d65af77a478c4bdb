"""Vacuums when 2% of a table's rows are dead, so that the cost per call stays constant.

These settings block no reader or writer.
"""

from django.db import migrations

from sekali.migration import PostgresMigration

# A vacuum reads every index in full, so vacuums must get rarer as the table grows. Each vacuum
# still cleans the indexes, since dead rows gather in the small indexes of open calls.
PROPORTIONAL = """
ALTER TABLE operations_{} SET (
    autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000
)
"""
FIXED = """
ALTER TABLE operations_{} SET (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 50000
)
"""
# Turn off vacuums for inserted rows. Every call's row is updated, so the threshold for dead rows
# covers it. PostgreSQL 18 scales the insert threshold by the unfrozen part of the table, which does
# not grow with the table.
FOR_INSERTS = "ALTER TABLE operations_operation SET (autovacuum_vacuum_insert_threshold = {})"


class Migration(PostgresMigration):
    atomic = False
    dependencies = [("operations", "0051_kept_arguments")]

    operations = [
        migrations.RunSQL(FOR_INSERTS.format(-1), FOR_INSERTS.format(500)),
        *(
            migrations.RunSQL(PROPORTIONAL.format(table), FIXED.format(table))
            for table in ("operation", "step", "signal")
        ),
    ]
