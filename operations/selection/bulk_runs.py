"""Bulk runs: replay runs that cancel operations, or run them again, by a filter.

This module shows what one would do, and starts it. ``replay_runs`` controls it like any other run,
and ``run_progress`` carries it out with the help of ``bulk_steps``.
"""

from collections import Counter
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any
from uuid import UUID

from django.db import OperationalError
from django.db.models import BooleanField, Exists, Max, Min, OuterRef, Q, QuerySet, TextField, Value
from django.db.models.expressions import RawSQL
from django.db.models.functions import Cast, Collate
from psycopg.errors import QueryCanceled

from operations.choices import BulkAction, ItemState, RunState, State
from operations.controls import bounded
from operations.controls.audit import Author
from operations.controls.operation_conditions import STATES, UNFINISHED
from operations.kinds import registry
from operations.models import Operation, ReplayItem, ReplayRun
from operations.models.operation import NOT_DONE
from operations.selection import call_filter, replay_runs, run_again, run_items
from operations.selection.call_filter import CallFilter, Limits
from operations.selection.filter_fields import InvalidFilter
from operations.selection.replay_runs import Pace
from operations.states import loops

#: Operations that a preview shows.
EXAMPLES = 5
#: Milliseconds for finding the first and the last id of a run. After that it walks the whole table.
BOUNDS_TIME = 5_000
#: Why a call is skipped.
OWN_REPEAT = "It is itself a repeat, made by a run that was stopped or limited."
BEYOND_LIMIT = "It is beyond the limit."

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
    :param scopes: the same by tenant, if there are several
    :param skipped: how many more match but would be skipped, by reason
    :param erased: how many have lost their arguments. No filter by an argument finds these
    :param in_chords: how many were parts of a chord that they have failed. It stays failed
    :param is_complete: otherwise counting has stopped at its limits, and there may be more
    :param dead: how many dead calls match too. They are replayed from their dead letters
    :param counted: the ``seq`` of each operation that it would act on, in ascending order
    """

    kinds: dict[str, int]
    scopes: dict[str, int]
    skipped: dict[str, int]
    erased: int
    is_complete: bool
    examples: list[Operation]
    in_chords: int
    dead: int
    counted: list[int]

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


def preview(action: str, calls: CallFilter, limits: Limits, *, limit: int | None = None) -> Preview:
    """Count what matches now. Nothing is changed.

    :param limit: take only so many, the oldest first
    :raises InvalidFilter: as :func:`check`
    """
    check(action, calls)
    rows, erased, is_again = candidates(action, calls), 0, action == BulkAction.RUN_AGAIN
    if is_again:
        erased = rows.filter(run_again.IS_ERASED).values("pk")[: limits.rows].count()
        rows = rows.exclude(run_again.IS_ERASED)
    found = call_filter.find(rows, calls.where, limits)
    skipped = Counter({call_filter.MIXED: len(found.mixed)})
    repeats = repeats_of_stopped_runs(calls, replay_runs.digest_of(_decision(action, calls)))
    why_not = cache(partial(run_again.obstacle_of_kind, has_succeeded=calls.state == State.DONE))
    described = call_filter.with_ids(found.ids).annotate(
        is_repeated=run_again.IS_REPEATED if is_again else Value(False),
        is_part=Q(NOT_DONE, canvas__has_key="part_of"),
    )
    taken = []
    columns = "id", "seq", "kind", "scope", "is_repeated", "is_part"
    for row in described.order_by("seq").values_list(*columns, named=True):
        why = run_again.REPEATED if row.is_repeated else OWN_REPEAT * (row.id in repeats)
        if why := why or (why_not(row.kind) if is_again else ""):
            skipped[why] += 1
        else:
            taken.append(row)
    skipped[BEYOND_LIMIT] = len(taken) - len(taken := taken[:limit])
    scopes = Counter(row.scope for row in taken)
    return Preview(
        kinds=dict(Counter(row.kind for row in taken).most_common()),
        scopes=dict(scopes.most_common()) if len(scopes) > 1 else {},
        skipped=dict(+skipped),
        erased=erased,
        is_complete=found.is_complete,
        examples=list(call_filter.with_ids([row.id for row in taken[:EXAMPLES]]).order_by("seq")),
        in_chords=sum(bool(row.is_part) for row in taken) if is_again else 0,
        dead=count_dead(calls, limits) if is_again and calls.state in ("", State.FAILED) else 0,
        counted=[row.seq for row in taken],
    )


def count_dead(calls: CallFilter, limits: Limits) -> int:
    """How many dead calls the filter would match. To a user of Celery, these have failed."""
    found = call_filter.find(replace(calls, state=State.DEAD).rows(), calls.where, limits)
    return len(found.ids) + len(found.mixed)


def repeats_of_stopped_runs(calls: CallFilter, digest: str, before: int | None = None) -> set[UUID]:
    """The successes that a run must leave alone, because it continues the run that has made them.

    Those match the same filter as the calls that they repeat. A run that was stopped or limited
    counts as continued until one with its filter, or with this one, has gone through all its calls.

    :param digest: the run's digest, without its limit
    :param before: its id, if it has started
    """
    if calls.state != State.DONE:
        return set()
    runs = ReplayRun.objects.filter(Q(pk__lt=before) if before else Q(), selection__state="done")
    if calls.since:  # a run that is older than the period has none of its calls left in it
        runs = runs.filter(created_at__gt=calls.since)
    stopped: dict[int, str] = {}
    for run in runs.order_by("pk"):
        if "limit" in run.filter:
            stopped[run.pk] = replay_runs.digest_of(_decision(run.action, CallFilter.of(run)))
        elif run.state != RunState.DONE:
            stopped[run.pk] = run.digest
        else:
            stopped = {id: own for id, own in stopped.items() if run.digest not in (own, digest)}
    # A repeat may succeed after its run has counted it as failed, or has stopped following it.
    is_repeat = Exists(Operation.objects.filter(pk=OuterRef("operation"), seq__gt=OuterRef("seq")))
    made = ItemState.IN_PROGRESS, ItemState.SUCCEEDED, ItemState.FAILED
    items = ReplayItem.objects.filter(
        Q(state__in=made) | Q(is_repeat, state=ItemState.SKIPPED), run__in=stopped
    )
    return {id for id in items.values_list("operation", flat=True) if id}


def start(
    action: str,
    calls: CallFilter,
    author: Author,
    reason: str,
    *,
    pace: Pace | None = None,
    at_once: bool = False,
    counted: list[int] | None = None,
    limit: int | None = None,
) -> tuple[ReplayRun, bool]:
    """Start a run over the operations that exist now, or find the equal run that goes on.

    :param pace: counts only for running again
    :param at_once: leave no time to undo it
    :param counted: what a :class:`Preview` has counted. The run touches no other operation
    :param limit: take only so many, the oldest first
    :returns: the run, and whether it is new
    :raises ValueError: the reason is empty, the filter is invalid, or nothing matches it
    """
    check(action, calls)
    if not reason.strip():
        raise ValueError("A bulk action needs a reason. It is recorded in the audit log.")
    columns: dict[str, Any] = {"filter": {}, "force": False, "last_letter": 0}
    if limit is not None:
        counted = preview(action, calls, Limits(), limit=limit).counted
        columns["filter"] = {"limit": limit}
    is_cancel, fill = action == BulkAction.CANCEL, None
    if counted is not None:
        # A call may have gone from one sort of waiting to another since it was counted.
        rows = candidates(action, CallFilter(calls.kinds) if is_cancel else calls)
        is_counted = RawSQL("seq = ANY(%s::bigint[])", [counted], BooleanField())
        if ids := list(rows.filter(is_counted).values_list("pk", flat=True)):
            fill = partial(run_items.add, ids=ids)
    elif extent := _extent(action, calls):
        # A dispatcher must know each kind whose arguments it compares, so only those are named.
        # The tasks inside loops are not among those of the extent.
        if calls.where and not extent.keys() & set(loops.KINDS):
            columns["selection"] = replace(calls, kinds=tuple(extent)).as_json()
        columns["next_operation"] = min(first for first, _ in extent.values())
        columns["last_operation"] = max(last for _, last in extent.values())
    if not (fill or "next_operation" in columns):
        raise ValueError("No such call is waiting." if is_cancel else "No such call has ended.")
    decision = _decision(action, calls)
    return replay_runs.start_once(
        decision,
        author,
        reason,
        pace,
        columns=columns,
        fill=fill,
        at_once=at_once,
        limit=limit,
        # An earlier cancel with the same filter lacks the calls that came after its preview.
        counted=counted if is_cancel else None,
    )


def _decision(action: str, calls: CallFilter) -> dict[str, Any]:
    return {"action": str(action), "selection": calls.as_json()}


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
