"""Creates two sequences and sets vacuum options, which Django's models cannot express."""

from typing import ClassVar

from django.db import migrations

from sekali.migration import PostgresMigration

SEQUENCES = """
CREATE SEQUENCE operations_epoch;
CREATE SEQUENCE operations_broker_mark;
"""
NO_SEQUENCES = """
DROP SEQUENCE operations_epoch;
DROP SEQUENCE operations_broker_mark;
"""

# Vacuum when 2% of the rows are dead, instead of the default 20%. Each call's row is updated a few
# times, and the dead versions slow down workers' claims.
VACUUM = """
ALTER TABLE operations_operation SET (
    autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000,
    autovacuum_analyze_scale_factor = 0.05, autovacuum_vacuum_cost_delay = 1, fillfactor = 85
);
"""
DEFAULT_VACUUM = """
ALTER TABLE operations_operation RESET (
    autovacuum_vacuum_scale_factor, autovacuum_vacuum_threshold,
    autovacuum_analyze_scale_factor, autovacuum_vacuum_cost_delay, fillfactor
);
"""


class Migration(PostgresMigration):
    dependencies: ClassVar = [("operations", "0001_initial")]

    operations: ClassVar = [
        migrations.RunSQL(SEQUENCES, NO_SEQUENCES),
        migrations.RunSQL(VACUUM, DEFAULT_VACUUM),
    ]
