"""Indexes for scheduling. After a failure the whole migration can run again."""

from django.db import migrations, models
from django.db.models import F, Func, Q

from sekali.concurrent_index import (
    AddIndexConcurrently,
    AddUniqueConcurrently,
    RemoveIndexConcurrently,
)
from sekali.migration import PostgresMigration

IN_LINE = Q(finished_at__isnull=True, asleep=False) & ~Q(state="running")
LANE = Func(
    template="COALESCE(owner_id::text, '') || ':' || scope", output_field=models.TextField()
)
INDEXES = [
    models.Index(
        fields=["due_at"],
        condition=Q(due_at__isnull=False, state="running"),
        name="operations_running",
    ),
    models.Index(
        F("kind"),
        F("priority") * -1,
        LANE,
        F("seq"),
        F("due_at"),
        condition=IN_LINE & Q(sent_at__isnull=True),
        name="operations_outbox",
    ),
    models.Index(
        fields=["kind", "priority"],
        condition=IN_LINE & Q(sent_at__isnull=False),
        name="operations_sent",
    ),
    models.Index(
        F("resource"),
        F("priority") * -1,
        F("seq"),
        condition=IN_LINE & ~Q(resource=""),
        name="operations_in_line",
    ),
    models.Index(
        fields=["due_at"],
        condition=Q(asleep=True, finished_at__isnull=True),
        name="operations_asleep",
    ),
    models.Index(
        fields=["parent_step", "state"],
        condition=Q(parent_step__isnull=False),
        name="operations_children",
    ),
]
ONE_WAITING = models.UniqueConstraint(
    fields=["kind", "unique_key"],
    condition=Q(unique_key__isnull=False, state="pending", epoch__isnull=True),
    name="operations_one_waiting_per_unique_key",
)
ONE_PER_KEY = models.UniqueConstraint(
    fields=["scope", "kind", "key"],
    condition=Q(owner__isnull=True),
    name="operations_one_operation_per_scoped_key",
)

# The new unique index takes the old one's name, because workers recognize a busy resource by that
# name in the error.
OLD, NEW = "operations_one_running_per_resource", "operations_one_running_per_slot"
SWAP = f"DROP INDEX {OLD}; ALTER INDEX {NEW} RENAME TO {OLD}"
SWAP_BACK = f"""
DROP INDEX {OLD};
CREATE UNIQUE INDEX {OLD} ON operations_operation (resource)
WHERE state = 'running' AND resource <> ''
"""


def one_per_slot(name: str) -> models.UniqueConstraint:
    running = Q(state="running") & ~Q(resource="")
    return models.UniqueConstraint(fields=["resource", "slot"], condition=running, name=name)


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0019_optional_users")]

    operations = [
        *(AddIndexConcurrently("operation", index) for index in INDEXES),
        RemoveIndexConcurrently("operation", "operations_due_at"),
        AddUniqueConcurrently("operation", ONE_WAITING),
        AddUniqueConcurrently("idempotencyrecord", ONE_PER_KEY),
        AddUniqueConcurrently("operation", one_per_slot(NEW)),
        migrations.RunSQL(
            [SWAP],
            [SWAP_BACK],
            state_operations=[
                migrations.RemoveConstraint("operation", OLD),
                migrations.RemoveConstraint("operation", NEW),
                migrations.AddConstraint("operation", one_per_slot(OLD)),
            ],
        ),
        migrations.AddField(
            "kindcontrol",
            "unknown_since",
            models.DateTimeField(
                null=True, editable=False, help_text="Since when no dispatcher has known the kind."
            ),
        ),
    ]
