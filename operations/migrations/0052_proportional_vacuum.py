"""Vacuums whose cost for each operation is the same at any size. This blocks no reader or writer."""

from django.db import migrations

from sekali.migration import PostgresMigration

# A vacuum reads every index whole, so it must get rarer as the table grows. It still always cleans
# the indexes, since the small ones of open work are where dead rows gather.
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
# Every operation is updated, so the rule above covers it. PostgreSQL 18 scales the rule for inserted
# rows by the part of the table that is not frozen, which does not grow with the table.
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
