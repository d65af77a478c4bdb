"""Reads the ids that an operator has pasted into a command, singly or as a list."""

import re
from argparse import ArgumentTypeError
from collections import defaultdict
from collections.abc import Collection, Iterator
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

    :raises Unclear: a text has several columns, or a number with a thousands separator
    """
    readings = {text: _readings(text) for text in texts}
    items = {id for each in readings.values() for ids in chain(*each) for id in ids}
    found = _look_up(items.union(*map(pasted_lists.uuids_in, texts)))
    chosen: dict[str, set[UUID]] = {}
    for text, each in readings.items():
        ids = _best(each, found)
        if _is_prose(text, [id for id in ids if not found[id]]):
            ids = list(_in_prose(text, found))
        _refuse_unclear(text, ids, found)
        chosen |= {id: found[id] for id in ids}
    pasted_lists.refuse_grouped_digits(" ".join(id for id in chosen if not found[id]))
    return chosen


def one_uuid(text: str) -> UUID:
    """Read an argument that is or contains one UUID, as a ``type`` for argparse."""
    try:
        (id,) = set(map(UUID, pasted_lists.uuids_in(text) or [text]))
    except ValueError:
        raise ArgumentTypeError(f"invalid UUID value: {text!r}") from None
    return id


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


def _is_prose(text: str, unknown: list[str]) -> bool:
    """Whether the unknown items show that the text has its UUIDs inside code or a sentence."""
    is_wrapped = any(pasted_lists.uuids_in(id) not in ([], [id]) for id in unknown)
    words = {id for id in unknown if id.isalpha()}.intersection(text.split(" "))
    return is_wrapped or (len(words) > 1 and bool(pasted_lists.uuids_in(text)))


def _in_prose(text: str, found: dict[str, set[UUID]]) -> Iterator[str]:
    """Yield the UUIDs and other known ids. A mere number beside a UUID is no id."""
    for line in pasted_lists.split(text, pasted_lists.LINES):
        if found[line] or not pasted_lists.uuids_in(line):
            yield line
            continue
        for word in pasted_lists.split(line):
            is_id = found[word] and not word.isdigit()
            yield from [word] if is_id else pasted_lists.uuids_in(word)


def _refuse_unclear(text: str, ids: list[str], found: dict[str, set[UUID]]) -> None:
    for id in ids:
        if found[id] and re.search(r"[\s;]", id):  # a known id may contain any separator
            text = text.replace(id, "id")
    is_split_at_blanks = ids == text.split()
    pasted_lists.refuse_columns(text, "; " if is_split_at_blanks else ";")
    if re.search(r'","[^"]*"[\r\n]', text):  # a row of a CSV file, unlike comma-separated ids
        pasted_lists.refuse_columns(text, ",")
    pasted_lists.refuse_grouped_digits(text.replace(",", " "))


def _look_up(ids: set[str]) -> dict[str, set[UUID]]:
    keys = {id: key for id in ids if (key := operation_id_of(id))}
    ids = ids.union(map(str.lower, keys), map(str.upper, keys))
    # Repeat the index's condition, which PostgreSQL doesn't infer from a list of over 100 values.
    chosen = Q(request_id__in=[request_id_of(id) for id in ids]) & ~Q(request_id="")
    rows = Operation.objects.filter(Q(pk__in=keys.values()) | chosen).order_by()
    task_ids = dict(rows.values_list("pk", KT("payload__celery__id")))
    found = defaultdict(set, {id: {key} for id, key in keys.items() if key in task_ids})
    for key, task_id in task_ids.items():
        found[task_id].add(key)
    for id in keys:  # a UUID that the caller has chosen is stored as text
        found[id] = found[id] or found[id.lower()] or found[id.upper()]
    return found
