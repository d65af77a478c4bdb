"""Reads the ids that an operator has pasted into a command, singly or as a list."""

from collections import defaultdict
from collections.abc import Collection
from itertools import chain
from typing import NamedTuple
from uuid import UUID

from django.db.models import Q
from django.db.models.fields.json import KT

from operations.kinds import pasted_lists
from operations.models import Operation
from sekali.task_ids import operation_id_of, request_id_of


def calls_by_id(texts: Collection[str]) -> dict[str, set[UUID]]:
    """Return each task id in these texts, with the primary keys of its calls in any state.

    A caller may choose a task id that contains a separator or a quote. So each text is split in
    the way in which known ids cover most of it.

    :raises Unclear: an unknown id looks like a number with a thousands separator
    """
    readings = [_readings(text) for text in texts]
    found = _look_up({id for each in readings for ids in chain(*each) for id in ids})
    chosen = {id: found[id] for each in readings for id in _best(each, found)}
    pasted_lists.refuse_grouped_digits(" ".join(id for id in chosen if not found[id]))
    return chosen


class _Readings(NamedTuple):
    """The ways to split a text."""

    clear: list[list[str]]
    #: At separators that could also be part of one mistyped id.
    doubtful: list[list[str]]


def _readings(text: str) -> _Readings:
    lines = [
        [text],
        [text.strip()],
        text.splitlines(),
        pasted_lists.split(text, pasted_lists.LINES),
    ]
    cells = pasted_lists.split(text, pasted_lists.CELLS)
    words = [pasted_lists.split_plainly(text), pasted_lists.split(text)]
    # In "[1,002]", a known number may be the first digits of another.
    if pasted_lists.is_enclosed(text) and not any(map(str.isdigit, cells)):
        return _Readings([*lines, cells], words)
    return _Readings(lines, [cells, *words])


def _best(readings: _Readings, found: dict[str, set[UUID]]) -> list[str]:
    """Choose a reading, but none where a mistyped "order 7" or "order,7" selects another call."""
    safe = readings.clear + [
        ids
        for ids in readings.doubtful
        if any(map(operation_id_of, ids)) or all(found[id] for id in ids)
    ]
    # Of equal readings, take the last, which names the unknown ids one by one.
    return max(filter(None, safe[::-1]), key=lambda ids: sum(len(id) for id in ids if found[id]))


def _look_up(ids: set[str]) -> dict[str, set[UUID]]:
    keys = {id: key for id in ids if (key := operation_id_of(id))}
    # Repeat the index's condition, which PostgreSQL doesn't infer from a list of over 100 values.
    chosen = Q(request_id__in=[request_id_of(id) for id in ids]) & ~Q(request_id="")
    rows = Operation.objects.filter(Q(pk__in=keys.values()) | chosen).order_by()
    task_ids = dict(rows.values_list("pk", KT("payload__celery__id")))
    found = defaultdict(set, {id: {key} for id, key in keys.items() if key in task_ids})
    for key, task_id in task_ids.items():
        found[task_id].add(key)
    return found
