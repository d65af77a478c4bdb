"""Query conditions on calls, for lists and for bulk actions.

Each condition repeats the predicate of a partial index, so that PostgreSQL can use that index.
"""

import time
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime

from django.db.models import DateTimeField, Func, Q

from operations.definitions import registry
from operations.formats.task_ids import timestamp_of
from operations.models.operation import HAS_ENDED, IS_READY, NOT_DONE
from operations.store.ending.wait_reasons import FILTERS

_ACTIVE = ("backlog", "queued", "running", "retrying", "deferred")
_BACKLOG = IS_READY & (Q(sent_at__isnull=True) | Q(sent_at__isnull=False))
_ASLEEP = Q(asleep=True, finished_at__isnull=True)
#: The condition for each state, and for subdivisions of ``pending`` such as ``retrying``.
STATES = {
    "pending": _BACKLOG | _ASLEEP,
    "backlog": _BACKLOG,
    "queued": _BACKLOG & FILTERS["queued"],
    "running": Q(state="running", due_at__isnull=False),
    "retrying": _BACKLOG & FILTERS["retrying"],
    "deferred": IS_READY & FILTERS["deferred"],
    "scheduled": _ASLEEP & FILTERS["scheduled"],
    "waiting": _ASLEEP & FILTERS["waiting"],
    **{state: HAS_ENDED & Q(state=state) for state in ("dead", "done", "failed", "cancelled")},
}
UNFINISHED = STATES["pending"] | STATES["running"]
_ANY_STATE = UNFINISHED | STATES["done"] | NOT_DONE


def selecting(
    state: str, kinds: Sequence[str], since: float | None, until: float | None, queue: str
) -> Q:
    """Return a condition for the calls that match all given values. Empty values are ignored.

    :param since: only calls accepted at or after this Unix time
    :param until: only calls accepted before this Unix time
    """
    # Filter active calls by ``created_at`` instead of by the time in their id. Given a range of
    # ids, the planner would scan the primary key, although the backlog is smaller.
    column, bound = ("created_at", _moment) if state in _ACTIVE else ("pk", first_id)
    return Q(
        STATES[state] if state else Q(),
        Q(_ANY_STATE, kind__in=kinds) if kinds else Q(),
        Q() if since is None else Q((f"{column}__gte", bound(since))),
        Q() if until is None else Q((f"{column}__lt", bound(until))),
        _in_queue(queue) if queue else Q(),
    )


def _moment(seconds: float) -> Func:
    return Func(seconds, function="to_timestamp", output_field=DateTimeField())


def first_id(moment: float) -> uuid.UUID:
    """Return the lowest id that a call accepted at this Unix time can have.

    Ids are UUIDv7 and begin with milliseconds, so the primary key serves as an index of time.
    """
    return uuid.UUID(int=max(0, int(moment * 1000)) << 80)


def time_of(id: uuid.UUID | None) -> datetime | None:
    """Return the time at which the call with this id was accepted."""
    return datetime.fromtimestamp(min(timestamp_of(id), time.time()), UTC) if id else None


def _in_queue(name: str) -> Q:
    """Return a condition for the calls in this queue.

    If the column ``queue`` is NULL, use the queue in the payload, or else the default queue of the
    task or operation.
    """
    kinds = [kind.name for kind in registry.kinds() if kind.queue == name]
    of_kind = Q(kind__in=kinds, payload__celery__sekali__queue__isnull=True)
    return Q(queue=name) | Q(Q(payload__celery__sekali__queue=name) | of_kind, queue=None)
