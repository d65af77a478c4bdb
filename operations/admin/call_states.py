"""The states of calls as the admin shows them, and the count of each state above the list.

The stored state ``pending`` is shown as queued, retrying, deferred, scheduled or waiting.
"""

from collections import Counter
from collections.abc import Collection
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import QuerySet
from django.utils.html import format_html

from operations.admin.column_search import CANCELLING
from operations.admin.pages import badge, capped
from operations.admin.read_only import COUNTED, bounded_count, bounded_queries
from operations.admin.search import argument_filter, listed
from operations.models import Operation
from operations.operators.bulk_actions import call_filter
from operations.operators.search import bounded
from operations.store.controls.interrupted_calls import marks_of
from operations.store.ending.wait_reasons import STATE_FIELDS, state_of

#: Milliseconds for counting the calls in one state. After that, the state is shown without a count.
COUNT_TIME = 200
#: How many deferred calls the lists of other states count. Each may cost one read of a page.
DEFERRED_COUNTED = 100
MEANINGS = {
    "queued": "Due, but not started yet",
    "running": "On a worker now",
    "retrying": "Waiting for another attempt",
    "deferred": "Postponed without using a retry, as for a lease, a service or NotReady",
    "scheduled": "Due at a later time, or held by the rate or breaker of its key",
    "waiting": "Between two steps, until a time, a signal or the end of its children",
    "dead": "Failed, with no retry left. It can be replayed",
    "done": "Succeeded",
    "failed": "Ended with an expected error: Refused, or one of the task's throws",
    "cancelled": "Cancelled, revoked, discarded or expired",
}
#: The columns that decide how a call's state is shown.
STATUS_FIELDS = (*STATE_FIELDS, "cancel_requested")
#: The values of the filter ``state`` that select several states.
_SEVERAL = {
    "": tuple(MEANINGS),
    "backlog": ("queued", "retrying", "deferred"),
    "pending": ("queued", "retrying", "deferred", "scheduled", "waiting"),
}


def states_of(calls: QuerySet[Operation]) -> dict[UUID, str]:
    """Return the displayed state of each call by its id, reading only the columns needed."""
    rows: Any = calls.values_list("id", *STATE_FIELDS, named=True)
    return {call.id: state_of(call) for call in rows}


def statuses_of(calls: Collection[Operation]) -> dict[UUID, str]:
    """Return the HTML badge of each call's state, by the call's id.

    A note such as "cancelling" may follow the badge. The calls need only ``STATUS_FIELDS`` loaded.
    """
    marks = marks_of(calls)
    return {call.pk: _status(call, marks.get(call.pk)) for call in calls}


def _status(call: Operation, mark: str | None) -> str:
    state = badge(state_of(call))
    if mark:
        return format_html('{} <span class="note mark">{}</span>', state, mark)
    is_cancelling = call.is_open and call.cancel_requested
    return format_html("{} {}", state, badge(CANCELLING)) if is_cancelling else state


class Count(NamedTuple):
    """A number of calls, which is only a lower bound unless ``is_exact`` is true."""

    number: int = 0
    is_exact: bool = False

    def __str__(self) -> str:
        if self.is_exact or self.number > COUNTED:
            return capped(self.number, COUNTED)
        return f"{self.number:,}+" if self.number else ""


def row(values: dict[str, Any], ids: list[UUID], *, is_complete: bool) -> list[dict[str, Any]]:
    """Return a link for each state, with the number of calls that match the other filters.

    :param values: the cleaned data of the list's form
    :param ids: the calls that the list has found
    :param is_complete: ``ids`` contains every matching call
    """
    chosen = values["state"]
    covered = _SEVERAL.get(chosen, (chosen,))
    counts = {}
    if chosen in MEANINGS:
        counts[chosen] = Count(len(ids), is_complete)
    elif is_complete or values["q"]:
        with bounded_queries():
            found = Counter(states_of(call_filter.with_ids(ids)).values())
        counts = {state: Count(found[state], is_complete) for state in covered}
    if not values["q"]:  # a search may take seconds, so it is not repeated for other states
        counts |= _count_each([state for state in MEANINGS if state not in counts], values)
    counts = dict.fromkeys(MEANINGS, Count()) | counts
    numbers, exact = zip(*counts.values(), strict=True)
    return [
        {
            "state": state or None,
            "meaning": MEANINGS.get(state, ""),
            "count": str(count),
            "is_current": state in covered if chosen else not state,
        }
        for state, count in {"": Count(sum(numbers), all(exact)), **counts}.items()
        if state != "deferred" or count.number or state == chosen  # most projects defer no call
    ]


def _count_each(states: list[str], values: dict[str, Any]) -> dict[str, Count]:
    """Count the calls in each state, and leave out a state whose count times out.

    The counts share a transaction. A timeout aborts it, so the remaining counts get a new one.
    """
    counts = {}
    wanted = argument_filter(values)
    while states:
        with bounded.suppress_timeout(), bounded.within(COUNT_TIME):
            while states:
                state, *states = states
                counts[state] = _count(values | {"state": state, "before": None}, wanted)
    return counts


def _count(values: dict[str, Any], wanted: call_filter.CallFilter) -> Count:
    calls, _ = listed(wanted.rows(), values | {"where": ""})
    if not wanted.where:
        most = DEFERRED_COUNTED if values["state"] == "deferred" else COUNTED
        number = bounded_count(calls, most)
        return Count(most) if most < number <= COUNTED else Count(number, is_exact=True)
    found = call_filter.find(calls, wanted, call_filter.Limits(COUNTED, COUNT_TIME / 1000))
    return Count(len(found.ids + found.mixed), found.is_complete)
