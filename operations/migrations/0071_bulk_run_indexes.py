"""Extends the indexes of unfinished bulk actions to those on calls, whose state ends in "+"."""

from django.db import models
from django.db.models import Q

from sekali.concurrent_index import (
    AddIndexConcurrently,
    AddUniqueConcurrently,
    RemoveIndexConcurrently,
    RemoveUniqueConcurrently,
)
from sekali.migration import PostgresMigration


class Migration(PostgresMigration):
    atomic = False

    dependencies = [("operations", "0070_bulk_runs")]

    operations = [
        AddUniqueConcurrently(
            "replayrun",
            models.UniqueConstraint(
                fields=["digest"],
                condition=Q(state__in=("running", "paused")),
                name="operations_one_equal_run",
            ),
        ),
        AddIndexConcurrently(
            "replayrun",
            models.Index(
                fields=["advanced_at"],
                condition=Q(state="running") | Q(in_progress__gt=0),
                name="operations_runs_to_advance",
            ),
        ),
        RemoveUniqueConcurrently("replayrun", "operations_no_equal_runs"),
        RemoveIndexConcurrently("replayrun", "operations_active_runs"),
    ]
