"""Lets a bulk action count refused and postponed calls. Earlier bulk actions keep their counts."""

from django.contrib.postgres.operations import AddConstraintNotValid
from django.db import migrations, models

from sekali.migration import PostgresMigration

_STATES = ["waiting", "in_progress", "succeeded", "refused", "postponed", "failed", "skipped"]


class Migration(PostgresMigration):
    dependencies = [("operations", "0114_claim_error")]

    operations = [
        *(
            migrations.AddField("replayrun", name, models.PositiveIntegerField(db_default=0))
            for name in ("refused", "refused_before", "postponed")
        ),
        migrations.AlterField(
            "replayitem",
            "state",
            models.CharField(
                choices=[(name, name.replace("_", " ").title()) for name in _STATES], max_length=11
            ),
        ),
        migrations.RemoveConstraint("replayitem", "operations_item_state_is_known"),
        # Every existing row has met the narrower constraint, so none needs to be read.
        AddConstraintNotValid(
            "replayitem",
            models.CheckConstraint(
                condition=models.Q(state__in=_STATES), name="operations_item_state_is_known"
            ),
        ),
    ]
