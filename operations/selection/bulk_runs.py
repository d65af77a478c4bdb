"""Bulk runs: replay runs that cancel operations, or run them again, by a filter.

This module shows what one would do, and starts it. ``replay_runs`` controls it like any other run,
and ``run_progress`` carries it out with the help of ``bulk_steps``.
"""

from collections import Counter
from dataclasses import dataclass, replace
from typing import Any
from uuid import UUID

from django.db import OperationalError
from django.db.models import Count, Max, Min, Q, QuerySet, TextField
from django.db.models.functions import Cast, Collate
from psycopg.errors import QueryCanceled

from operations.choices import BulkAction, State
from operations.controls import bounded
from operations.controls.audit import Author
from operations.controls.operation_conditions import STATES, UNFINISHED
from operations.kinds import registry
from operations.models import Operation, ReplayRun
from operations.models.operation import NOT_DONE
from operations.selection import call_filter, replay_runs, run_again
from operations.selection.call_filter import CallFilter, Limits
from operations.selection.letter_filter import InvalidFilter
from operations.selection.replay_runs import Pace

#: Operations that a preview shows.
EXAMPLES = 5
#: Milliseconds for finding the first and the last id of a run. After that it walks the whole table.
BOUNDS_TIME = 5_000

_ENDED = (State.DONE, State.FAILED, State.CANCELLED)
#: The states that a filter may have, by action.
ALLOWED_STATES = {
    BulkAction.CANCEL.value: [name for name in STATES if name not in (*_ENDED, State.DEAD)],
    BulkAction.RUN_AGAIN.value: [state.value for state in _ENDED],
}


def check(action: str, calls: CallFilter) -> None:
    """:raises InvalidFilter: the action does not apply to operations in the filter's state"""
    if calls.state and calls.state not in ALLOWED_STATES[action]:
        hint = " Dead ones are replayed or discarded as dead letters." * (calls.state == State.DEAD)
        raise InvalidFilter({"state": [f"Choose from: {', '.join(ALLOWED_STATES[action])}.{hint}"]})


def candidates(action: str, calls: CallFilter) -> QuerySet[Operation]:
    """The operations that the action applies to, before their arguments are compared.

    Successes run again only if the filter asks for them.
    """
    if action == BulkAction.CANCEL:
        return calls.rows().filter(Q() if calls.state else UNFINISHED, cancel_requested=False)
    return calls.rows().filter(Q() if calls.state else Q(NOT_DONE, state__in=run_again.STATES))


@dataclass(frozen=True)
class Preview:
    """What a bulk run would do.

    :param kinds: how many of each kind it would act on
    :param skipped: how many more match but would be skipped, by reason
    :param erased: how many have lost their arguments. No filter by an argument finds these
    :param in_chords: how many were parts of a chord that they have failed. It stays failed
    :param is_complete: otherwise counting has stopped at its limits, and there may be more
    """

    kinds: dict[str, int]
    skipped: dict[str, int]
    erased: int
    is_complete: bool
    examples: list[Operation]
    in_chords: int = 0

    @property
    def count(self) -> int:
        return sum(self.kinds.values())

    @property
    def total(self) -> str:
        """The count, for people."""
        return f"{self.count:,}" if self.is_complete else f"at least {self.count:,}"

    @property
    def chord_warning(self) -> str:
        """A sentence about ``in_chords``, for people; empty if there are none."""
        were = "was a part" if self.in_chords == 1 else "were parts"
        warning = f"{self.in_chords:,} {were} of a chord, whose body will not run."
        return warning if self.in_chords else ""


def preview(action: str, calls: CallFilter, limits: Limits) -> Preview:
    """Count what matches now. Nothing is changed.

    :raises InvalidFilter: as :func:`check`
    """
    check(action, calls)
    rows, erased, is_again = candidates(action, calls), 0, action == BulkAction.RUN_AGAIN
    if is_again:
        erased = rows.filter(run_again.IS_ERASED).values("pk")[: limits.rows].count()
        rows = rows.exclude(run_again.IS_ERASED)
    is_complete = True
    if calls.where:
        ids, is_complete = call_filter.find(rows, calls.where, limits)
        rows = call_filter.with_ids(ids)
    elif limits.rows and rows.values("pk")[: limits.rows + 1].count() > limits.rows:
        some = rows.values("pk")[: limits.rows]
        rows, is_complete = Operation.objects.filter(pk__in=some).order_by(), False
    skipped: Counter[str] = Counter()
    if is_again:
        skipped[run_again.REPEATED] = rows.filter(run_again.IS_REPEATED).count()
        rows = rows.exclude(run_again.IS_REPEATED)
    kinds = dict(rows.values_list("kind").annotate(n=Count("pk")).order_by("-n", "kind"))
    for kind in list(kinds) if is_again else ():
        if why := run_again.obstacle_of_kind(kind, has_succeeded=calls.state == State.DONE):
            skipped[why] += kinds.pop(kind)
    examples = list(rows.filter(kind__in=kinds)[:EXAMPLES])
    parts = rows.filter(NOT_DONE, kind__in=kinds, canvas__has_key="part_of")
    in_chords = parts.count() if is_again else 0
    return Preview(kinds, dict(+skipped), erased, is_complete, examples, in_chords)


def start(
    action: str,
    calls: CallFilter,
    author: Author,
    reason: str,
    *,
    pace: Pace | None = None,
    at_once: bool = False,
) -> tuple[ReplayRun, bool]:
    """Start a run over the operations that exist now, or find the equal run that goes on.

    :param pace: counts only for running again
    :param at_once: leave no time to undo it
    :returns: the run, and whether it is new
    :raises ValueError: the reason is empty, the filter is invalid, or nothing matches it
    """
    check(action, calls)
    if not reason.strip():
        raise ValueError("A bulk action needs a reason. It is recorded in the audit log.")
    if not (extent := _extent(action, calls)):
        is_cancel = action == BulkAction.CANCEL
        raise ValueError("No such call is waiting." if is_cancel else "No such call has ended.")
    columns: dict[str, Any] = {
        "filter": {},
        "force": False,
        "last_letter": 0,
        # A dispatcher must know each kind whose arguments it compares, so only those are named.
        "selection": (replace(calls, kinds=tuple(extent)) if calls.where else calls).as_json(),
        "next_operation": min(first for first, _ in extent.values()),
        "last_operation": max(last for _, last in extent.values()),
    }
    decision = {"action": str(action), "selection": calls.as_json()}
    return replay_runs.start_once(decision, author, reason, pace, columns=columns, at_once=at_once)


def _extent(action: str, calls: CallFilter) -> dict[str, tuple[UUID, UUID]]:
    """The first and the last id of each kind that has candidates."""
    as_text = Collate(Cast("pk", TextField()), "C")
    rows = candidates(action, calls).values_list("kind").annotate(first=Min(as_text))
    try:
        with bounded.within(BOUNDS_TIME):
            found = list(rows.annotate(last=Max(as_text)).order_by("kind"))
    except OperationalError as error:
        if not isinstance(error.__cause__, QueryCanceled):
            raise
        kinds = calls.kinds or [kind.name for kind in registry.kinds()]
        return dict.fromkeys(kinds, (UUID(int=0), UUID(int=2**128 - 1)))
    return {kind: (UUID(first), UUID(last)) for kind, first, last in found}
