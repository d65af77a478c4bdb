"""Searches for calls by an argument's value, and by an id in their canvas.

An index of values would slow down every call, and would hold secrets. So the search reads the calls
that still have their arguments, newest first, one *window* of consecutive ids at a time. When its
time is up, it says where the next search continues.
"""

import json
import time
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any
from uuid import UUID

from django.db.models import Q, QuerySet

from operations.definitions import registry
from operations.formats.celery_kinds import CELERY_PREFIX
from operations.models import Operation
from operations.models.canvas_lookups import in_canvas, in_group
from operations.models.operation import HAS_ENDED, IS_READY, NOT_DONE
from operations.operators.search import argument_search, bounded, value_search
from operations.store.controls.operation_conditions import STATES, time_of

#: The seconds that one search may take. After four fifths of that time, the search begins no
#: further window.
TIME_LIMIT = 10.0
#: How many calls one step of the search scans: at first, and at most. The number grows by doubling.
WINDOWS = 500, 50_000
#: If at most this many calls are pending or running, one query searches them all. Searching them in
#: steps is slower, since no index lists only those calls by id.
FEW_OPEN = 100_000
#: The timeout, in milliseconds, of each of the two queries that look for a task id among the links
#: that are not sent yet.
UNSENT_TIME = 2_000

# Each of these conditions repeats the predicate of a partial index, so that PostgreSQL can use the
# index.
_KEPT = HAS_ENDED & Q(payload__celery__has_key="delivery_info")
_OPEN = (
    (IS_READY & (Q(sent_at__isnull=True) | Q(sent_at__isnull=False)))
    | Q(asleep=True, finished_at__isnull=True)
    | Q(state="running", due_at__isnull=False)
)
_FIRST, _LAST = UUID(int=0), UUID(int=2**128 - 1)


@dataclass
class Found:
    #: The ids of the matching calls, newest first.
    ids: list[UUID] = field(default_factory=list)
    #: Calls that are older than this id have not been searched. None if the search is complete.
    before: UUID | None = None

    @property
    def back_to(self) -> datetime | None:
        """How far back the search has come: the time that is encoded in the id ``before``."""
        return time_of(self.before)


def find(
    text: str,
    *,
    limit: int,
    among: QuerySet[Any] | None = None,
    before: UUID | None = None,
    since: UUID = _FIRST,
) -> Found:
    """Find the calls that have this value in an argument that is not hidden.

    :param text: a value, or arguments with their names, such as ``order_id=7``
    :param among: search only these rows
    :param before: continue an earlier search
    :param since: stop at this id
    """
    rows = Operation.objects.order_by()
    calls = rows if among is None else among
    spellings = argument_search.spellings_in(calls, text)
    search = partial(argument_search.find_spelled, spellings=spellings)
    deadline = time.monotonic() + TIME_LIMIT
    top, size = before or _LAST, WINDOWS[0]
    found: set[UUID] = set()
    of_open: list[UUID] = []
    parts = [Q()]
    # Search the pending and running calls first, if they are few. If that times out, the loop below
    # searches them along with the ended calls.
    with bounded.suppress_timeout(), bounded.within(int(TIME_LIMIT * 500) + 1):
        if rows.filter(_OPEN).values("pk")[: FEW_OPEN + 1].count() <= FEW_OPEN:
            open_calls = calls.filter(_OPEN, Q(pk__lt=before) if before else Q())
            of_open = search(open_calls, limit=limit + 1)
            parts = [_KEPT, *_ended_operations()]
    # Each step searches a range of ids. With several conditions, measure that range over all rows,
    # and not only the matching ones. Each condition has its own partial index, so only the primary
    # key orders all their rows.
    walked = parts[0] if len(parts) == 1 else Q()
    with bounded.suppress_timeout():
        while top > since and len(found) <= limit:
            began = time.monotonic()
            with bounded.within(max(1, int((deadline - began) * 1000))):
                older = rows.filter(walked, pk__lt=top).order_by("-pk").values_list("pk", flat=True)
                bottom = next(iter(older[size - 1 : size]), _FIRST)
                for part in parts:
                    window = calls.filter(part, pk__gte=bottom, pk__lt=top)
                    found.update(search(window, limit=limit + 1))
            found.update(id for id in of_open if id >= bottom)
            top = bottom
            if time.monotonic() > deadline - TIME_LIMIT / 5:
                break
            if time.monotonic() - began < TIME_LIMIT / 40:
                size = min(2 * size, WINDOWS[1])
    ids = sorted(found, reverse=True)
    if len(ids) > limit:
        return Found(ids[:limit], ids[limit - 1])
    return Found(ids, top if top > since else None)


def _ended_operations() -> list[Q]:
    """Return a condition for each partial index that holds ended calls of an ``@operation``."""
    kinds = [kind.name for kind in registry.kinds() if not kind.task]
    parts = [Q(state, kind__in=kinds) for state in (STATES["done"], NOT_DONE)]
    return [part for part in parts if Operation.objects.filter(part).exists()]


def in_canvas_with(id: str) -> list[Operation]:
    """Return a list with one call whose canvas has this root, group or unsent link, or ``[]``."""
    calls = Operation.objects.order_by("seq")
    first = calls.filter(in_canvas(id) | in_group(id))[:1]
    return list(first or calls.filter(pk__in=senders_of(id, limit=1)))


def senders_of(id: str, *, limit: int) -> list[UUID]:
    """Return the ids of the calls that have yet to send the task or group with this id.

    If some of them have ended without success, return only those. The caller of a chain or chord
    holds the id of its last task, which has no row until it is sent.
    """
    text = json.dumps(id)
    path = f"strict $.celery.** ? (@.options.task_id == {text} || @.options.group_id == {text})"
    calls = Operation.objects.filter(value_search.at(path), kind__startswith=CELERY_PREFIX)
    for state in (NOT_DONE, _OPEN):
        with bounded.suppress_timeout(), bounded.within(UNSENT_TIME):
            ids = list(calls.filter(state).order_by().values_list("pk", flat=True)[:limit])
            if ids:
                return ids
    return []
