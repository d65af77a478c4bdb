"""Validates the new constraint for existing rows, without blocking writes."""

from django.contrib.postgres.operations import ValidateConstraint

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0015_columns_fit_state")]

    operations = [ValidateConstraint("operation", "operations_columns_fit_state")]
