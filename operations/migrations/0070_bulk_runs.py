"""Adds bulk actions on calls, and the permission to call a task by hand."""

from django.db import migrations, models
from django.db.models import Q

from operations.models.run_state_field import RunStateField
from sekali.migration import PostgresMigration

ACTIONS = [
    ("replay", "Replay"),
    ("discard", "Discard"),
    ("cancel", "Cancel"),
    ("run_again", "Run again"),
]
STATES = [
    ("running", "Running"),
    ("paused", "Paused"),
    ("done", "Done"),
    ("cancelled", "Cancelled"),
]
PERMISSIONS = [
    ("cancel_any_operation", "Can cancel operations of others"),
    ("run_operation", "Can run operations now"),
    ("signal_operation", "Can send signals to operations"),
    ("rerun_operation", "Can run ended operations again"),
    ("start_operation", "Can call any task or operation by hand"),
]

#: A rollback deletes the bulk actions on calls, which the earlier schema cannot hold. The audit log
#: keeps what they have done.
DELETE_BULK_RUNS = """
DELETE FROM operations_replayitem
WHERE run_id IN (SELECT id FROM operations_replayrun WHERE selection IS NOT NULL);
DELETE FROM operations_replayrun WHERE selection IS NOT NULL;
SET CONSTRAINTS ALL IMMEDIATE
"""


class Migration(PostgresMigration):
    dependencies = [("operations", "0069_without_message_index")]

    # The constraint on ``state`` is recreated, because a bulk action on calls stores its state with
    # the suffix "+".
    operations = [
        migrations.AlterModelOptions("operation", {"permissions": PERMISSIONS}),
        migrations.RemoveConstraint("replayrun", "operations_run_state_is_known"),
        migrations.AlterField("replayrun", "state", RunStateField(max_length=10, choices=STATES)),
        migrations.AlterField(
            "replayrun", "action", models.CharField(max_length=10, choices=ACTIONS)
        ),
        migrations.AddField(
            "replayrun",
            "selection",
            models.JSONField(null=True, help_text="Which operations, for a bulk run."),
        ),
        migrations.AddField(
            "replayrun",
            "next_operation",
            models.UUIDField(null=True, help_text="A bulk run collects from this id on."),
        ),
        migrations.AddField(
            "replayrun",
            "last_operation",
            models.UUIDField(null=True, help_text="A bulk run collects up to this id."),
        ),
        migrations.AddConstraint(
            "replayrun",
            models.CheckConstraint(
                condition=Q(state__in=["running", "paused", "done", "cancelled"]),
                name="operations_run_state_is_known",
            ),
        ),
        migrations.AddConstraint(
            "replayrun",
            models.CheckConstraint(
                condition=Q(action__in=["replay", "discard"]) | Q(state__endswith="+"),
                name="operations_bulk_run_has_suffix",
            ),
        ),
        migrations.RunSQL(migrations.RunSQL.noop, DELETE_BULK_RUNS),
    ]
