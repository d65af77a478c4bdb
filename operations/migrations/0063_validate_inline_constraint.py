"""Validates the rewritten constraint for existing rows, without blocking writes."""

from django.contrib.postgres.operations import ValidateConstraint

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0062_inline_columns_fit_state")]

    operations = [ValidateConstraint("operation", "operations_columns_fit_state")]
