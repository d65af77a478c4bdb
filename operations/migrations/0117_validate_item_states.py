"""Validates the constraint in a transaction of its own, which blocks no writes."""

from django.contrib.postgres.operations import ValidateConstraint

from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    dependencies = [("operations", "0116_item_states")]

    operations = [ValidateConstraint("replayitem", "operations_item_state_is_known")]
