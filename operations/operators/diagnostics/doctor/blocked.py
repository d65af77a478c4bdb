"""Checks for open transactions whose locks stop work."""

from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta

from django.db.models.functions import Now

from operations.formats.choices import State
from operations.models import Operation
from operations.operators.diagnostics.doctor.finding import Finding
from operations.operators.diagnostics.doctor.work import GRACE
from operations.operators.diagnostics.figures import blockers
from operations.store.controls.operation_conditions import UNFINISHED

#: The most overdue calls for which the holder is looked up.
EXAMINED = 10_000
_ACTION = "Wait for that transaction, or roll it back: SELECT pg_terminate_backend({})"


def check_table_locks() -> Iterator[Finding]:
    """Report sessions that have locked a table which others need."""
    for session, sentence in blockers.locked_tables().items():
        yield Finding(
            f"{sentence} All work that needs the table waits.",
            _ACTION.format(session.pid),
            "outage",
        )


def check_locked_calls() -> Iterator[Finding]:
    """Report overdue calls that cannot start, because an open transaction holds their rows."""
    if not blockers.writing_for(GRACE):
        return
    due = Operation.objects.filter(
        UNFINISHED, state=State.PENDING, not_before__lt=Now() - timedelta(seconds=GRACE)
    )
    held = blockers.of_calls(due.order_by("not_before").values_list("pk", flat=True)[:EXAMINED])
    by_holder = defaultdict(list)
    for id, sessions in held.items():
        by_holder[tuple(sessions)].append(id)
    for holders, ids in by_holder.items():
        yield Finding(
            f"Due calls that cannot start until {blockers.transaction_of(holders)} ends: "
            f"{len(ids):,}, such as {ids[0]}.",
            _ACTION.format(holders[0].pid if len(holders) == 1 else "PID"),
            "outage",
            page=("operation", str(ids[0])),
        )
