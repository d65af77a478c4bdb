"""The parts of a step that differ for a bulk run. ``run_progress`` calls them in its transaction.

No index has the operations of every filter in order. So a run walks the primary key from its first
operation to its last, a window at a time, and no statement takes long however many there are.
"""

import time
from uuid import UUID

from django.db.models import Q

from operations.choices import BulkAction, ItemState
from operations.controls.audit import Author
from operations.controls.operation_conditions import STATES, UNFINISHED
from operations.errors import NotAccepting
from operations.models import Operation, ReplayItem, ReplayRun
from operations.observability import logs
from operations.selection import bulk_runs, call_filter, interventions, run_again, run_items
from operations.selection.call_filter import CallFilter

log = logs.get_logger(__name__)

#: Consecutive operations that one statement searches.
WINDOW = 10_000
#: The most matches that are taken from a window before the clock is read.
COLLECTED_AT_ONCE = 1_000
#: Operations that one statement cancels.
CANCELLED_AT_ONCE = 500


def collect(run: ReplayRun, deadline: float) -> None:
    """Add the next operations that match, and that existed when the run was confirmed.

    A call that has ended since then has run the present code, and is not run again.
    """
    calls, is_again = CallFilter.of(run), run.action == BulkAction.RUN_AGAIN
    existed = Q(finished_at__lte=run.created_at) if is_again else Q(created_at__lte=run.created_at)
    candidates = bulk_runs.candidates(run.action, calls).filter(existed)
    repeats = bulk_runs.repeats_of_stopped_runs(calls, run.digest, before=run.pk)
    assert run.next_operation is not None
    while not run.collected:
        ahead = Operation.objects.filter(pk__range=(run.next_operation, run.last_operation))
        in_order = ahead.order_by("pk").values_list("pk", flat=True)
        end = next(iter(in_order[WINDOW - 1 : WINDOW]), run.last_operation)
        window = candidates.filter(pk__range=(run.next_operation, end)).order_by("pk")
        ids = list(window.values_list("pk", flat=True)[:COLLECTED_AT_ONCE])
        if len(ids) == COLLECTED_AT_ONCE:
            end = ids[-1]
        if calls.where:
            found, mixed, read = call_filter.compare(ids, calls.where, deadline)
            ids, end = found, end if read == len(ids) else ids[read - 1]
            run_items.add(run, mixed, skipped=call_filter.MIXED)
        elif is_again:
            erased = Operation.objects.filter(run_again.IS_ERASED, pk__in=ids)
            gone = list(erased.values_list("pk", flat=True))
            run_items.add(run, gone, skipped=run_again.ERASED)
            ids = list(set(ids) - set(gone))
        run_items.add(run, repeats.intersection(ids), skipped=bulk_runs.OWN_REPEAT)
        run_items.add(run, set(ids) - repeats)
        assert end is not None
        run.collected = end == run.last_operation
        run.next_operation = end if run.collected else UUID(int=end.int + 1)
        if time.monotonic() > deadline:
            return


def cancel_next(run: ReplayRun, deadline: float) -> None:
    """Cancel the next operations. A locked operation waits for a later step."""
    state = CallFilter.of(run).state
    # It may have gone from one sort of waiting to another.
    applies = UNFINISHED if state in ("", "running") else STATES["pending"]
    waiting, after = run.items.filter(state=ItemState.WAITING), 0
    while page := list(
        waiting.filter(seq__gt=after)
        .order_by("seq")
        .values_list("operation", "pk", "seq")[:CANCELLED_AT_ONCE]
    ):
        items, after = {id: item for id, item, _ in page if id}, page[-1][2]
        rows = call_filter.with_ids(list(items)).filter(cancel_requested=False)
        pairs = rows.annotate(applies=applies).values_list("pk", "applies")
        free = dict(pairs.select_for_update(skip_locked=True, no_key=True))
        others = pairs.exclude(pk__in=free) if len(free) < len(items) else ()
        locked = {id for id, is_due in others if is_due}
        due = [id for id, is_due in free.items() if is_due]
        author = Author(run.author_name, run.author_id)
        cancelled = interventions.apply_to("cancel", due, author, run.reason)
        notes = dict.fromkeys(items.keys() - locked, "It has started or ended in the meantime.")
        notes |= dict.fromkeys(due, "A compensation cannot be cancelled.")
        notes |= dict.fromkeys(cancelled, "")
        run_items.store(
            (items[id], ItemState.SKIPPED if why else ItemState.SUCCEEDED, why, id)
            for id, why in notes.items()
        )
        run.waiting -= len(notes)
        run.succeeded += len(cancelled)
        run.skipped += len(notes) - len(cancelled)
        if time.monotonic() > deadline:
            return


def repeat(run: ReplayRun, items: list[ReplayItem]) -> str:
    """Run the operations of these items again, and note in each item what has become of it.

    :returns: why the run must pause, with the refused items still waiting; or nothing
    :raises OperationalError: the database does not answer, or a row is locked
    """
    author = Author(run.author_name, run.author_id)
    ids = [item.operation for item in items if item.operation]
    outcomes, hold = run_again.run_all_again(ids, author, run.reason, successes=True), ""
    for item, outcome in zip(items, outcomes, strict=True):
        if isinstance(outcome, UUID):
            item.operation, item.state = outcome, ItemState.IN_PROGRESS
        elif isinstance(outcome.__cause__, NotAccepting):
            hold = str(outcome)
        elif isinstance(outcome, interventions.NotPossible):
            item.state, item.note = ItemState.SKIPPED, outcome.in_general
        else:
            about = {"operation_id": item.operation, "run": run.pk}
            log.error("not_run_again", exc_info=outcome, extra=about)
            item.state = ItemState.SKIPPED
            item.note = f"Unexpected error (see the log): {type(outcome).__name__}"
    return hold
