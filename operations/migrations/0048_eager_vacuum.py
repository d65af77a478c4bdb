"""Vacuums after 50,000 dead rows, whatever a table's size. This blocks no reader or writer."""

from django.db import migrations

from sekali.migration import PostgresMigration

# Use a fixed threshold, because dead rows gather in the small indexes of open calls, however many
# ended calls there are. Always clean the indexes, which vacuum skips by default while under 2% of
# the table's pages have dead rows. Each vacuum reads the large indexes too, so a lower threshold
# would cost more than it saves.
EAGER = """
ALTER TABLE operations_{} SET (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 50000,
    vacuum_index_cleanup = on
)
"""
DEFAULT = """
ALTER TABLE operations_{} RESET (
    autovacuum_vacuum_scale_factor, autovacuum_vacuum_threshold, vacuum_index_cleanup
)
"""
# A low threshold for inserted rows makes autovacuum visit a small table as early as before.
WHILE_SMALL = """
ALTER TABLE operations_operation SET (
    autovacuum_vacuum_insert_scale_factor = 0.01, autovacuum_vacuum_insert_threshold = 500
)
"""
AS_BEFORE = """
ALTER TABLE operations_operation
    RESET (autovacuum_vacuum_insert_scale_factor, autovacuum_vacuum_insert_threshold),
    SET (autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000)
"""


class Migration(PostgresMigration):
    atomic = False
    dependencies = [("operations", "0047_number_starts")]

    operations = [
        migrations.RunSQL(WHILE_SMALL, AS_BEFORE),
        *(
            migrations.RunSQL(EAGER.format(table), DEFAULT.format(table))
            for table in ("operation", "step", "signal")
        ),
    ]
