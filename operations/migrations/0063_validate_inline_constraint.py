"""Checks the rows that are older than the constraint, while the platform goes on writing."""

from django.contrib.postgres.operations import ValidateConstraint

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0062_inline_columns_fit_state")]

    operations = [ValidateConstraint("operation", "operations_columns_fit_state")]
