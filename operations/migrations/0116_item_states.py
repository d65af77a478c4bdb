"""Lets an item of a bulk action be refused or postponed."""

from django.contrib.postgres.operations import AddConstraintNotValid
from django.db import migrations, models

from sekali.migration import PostgresMigration

_STATES = ["waiting", "in_progress", "succeeded", "refused", "postponed", "failed", "skipped"]


class Migration(PostgresMigration):
    dependencies = [("operations", "0115_refused_and_postponed")]

    operations = [
        migrations.AlterField(
            "replayitem",
            "state",
            models.CharField(
                choices=[(name, name.replace("_", " ").title()) for name in _STATES], max_length=11
            ),
        ),
        migrations.RemoveConstraint("replayitem", "operations_item_state_is_known"),
        AddConstraintNotValid(
            "replayitem",
            models.CheckConstraint(
                condition=models.Q(state__in=_STATES), name="operations_item_state_is_known"
            ),
        ),
    ]
