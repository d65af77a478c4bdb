"""Scans for the *items* of a bulk action: the selected calls or dead letters.

An item that will be skipped carries the reason. A preview only counts the items. A bulk action
(``ReplayRun``) stores them, either at its start or part by part in the dispatcher.
"""

import time
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from django.db.models import Max, Min, Q, TextField
from django.db.models.functions import Cast, Collate

from operations.definitions import registry
from operations.formats.choices import ItemState
from operations.models import ReplayRun
from operations.operators.bulk_actions import call_filter, stored, unexpected_matches
from operations.operators.bulk_actions.actions import Action
from operations.operators.bulk_actions.call_filter import Limits
from operations.operators.bulk_actions.query import Item
from operations.operators.search import bounded

#: How many consecutive calls one statement scans for a bulk action's items.
WINDOW = 10_000
#: The time limit for finding a bulk action's first and last call, in milliseconds. After a timeout,
#: the bulk action scans the whole table.
BOUNDS_TIME = 5_000


@dataclass(frozen=True)
class Scan:
    """The items that a scan has found.

    :param is_complete: False if the scan stopped at its limits
    :param reached: the primary key at which the scan stopped, if it read the rows in order
    """

    items: list[Item]
    is_complete: bool
    reached: Any = None


def scan(action: Action, limits: Limits, *within: Q, run: ReplayRun | None = None) -> Scan:
    """Find the items of an action. Nothing is changed.

    :param within: further conditions for the rows
    :param run: the bulk action that collects the items. If given, the scan begins with the oldest
        row, so that the next scan can continue where this one stops
    :raises InvalidFilter: the arguments of too many dead calls would have to be compared
    """
    selection = action.selection
    rows = action.rows().filter(*within)
    mixed: set[Any] = selection.letters.mixed() if selection.letters else set()
    is_complete, reached = True, None
    if selection.to_compare:
        find = call_filter.find_oldest if run else call_filter.find
        found = find(rows, selection.calls, limits)
        rows, mixed = call_filter.with_ids(found.ids + found.mixed), set(found.mixed)
        is_complete, reached = found.is_complete, found.reached

    columns = action.columns()
    values = (rows.order_by("pk") if run else rows).values_list(*columns.values())
    if limits.rows is not None:
        values = values[: limits.rows + 1]
    items = [Item(**dict(zip(columns, row, strict=True))) for row in values]
    if limits.rows is not None and len(items) > limits.rows:
        items.pop()
        is_complete, reached = False, items[-1].id if run else None

    own_repeats = set()
    if items and selection.counted is None:
        own_repeats = unexpected_matches.repeats_of_stopped_runs(
            selection.calls, run.pk if run else None
        )
    for item in items:
        if item.id in mixed:
            item.skip(call_filter.MIXED)
        elif item.note:
            item.state = ItemState.SKIPPED
        elif item.id in own_repeats:
            item.skip(unexpected_matches.OWN_REPEAT)
        elif item.surprise in unexpected_matches.left_out(selection):
            item.skip(unexpected_matches.NOTES[item.surprise])
    return Scan(items, is_complete, reached)


def collect(run: ReplayRun, action: Action, most: int, deadline: float) -> None:
    """Find and store the next items of a bulk action. The caller saves ``run``.

    :param most: how many items to add at most
    :param deadline: the monotonic time after which no further arguments are compared
    """
    in_range, end = stored.next_range(run, WINDOW)
    limits = Limits(most, deadline - time.monotonic())
    part = scan(action, limits, in_range, action.existed_at(run.created_at), run=run)
    stored.add_items(run, part.items)
    stored.note_collected(run, end if part.is_complete else part.reached)


def extent(action: Action) -> dict[str, tuple[UUID, UUID]]:
    """Return the first and the last id of the calls to scan, for each task and operation."""
    as_text = Collate(Cast("pk", TextField()), "C")
    rows = action.rows().values_list("kind").annotate(first=Min(as_text))
    with bounded.suppress_timeout(), bounded.within(BOUNDS_TIME):
        found = rows.annotate(last=Max(as_text)).order_by("kind")
        return {kind: (UUID(first), UUID(last)) for kind, first, last in found}
    kinds = action.selection.calls.kinds or [kind.name for kind in registry.kinds()]
    return dict.fromkeys(kinds, (UUID(int=0), UUID(int=2**128 - 1)))
