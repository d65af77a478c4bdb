"""Reads the ids that an operator has pasted into a command, singly or as a list.

A command that changes calls refuses a text that may mean two selections. So the text must be a
list of nothing but ids, or else each of its lines may name only one call. A table is no such list.
"""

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
from operations.kinds.pasted_lists import ANY_UUID
from operations.models import Operation
from sekali.task_ids import operation_id_of, request_id_of

#: A line break inside a value that was printed with indentation, such as JSON.
_CONTINUED = r"(?<=[,\[({])\r?\n[ \t]+|\n[ \t]*(?=[])}])"
#: What surrounds a list in Python or SQL, and the comma of a tuple with one item.
_AROUND_LIST = r"^(?:\w+(?:: [\w[\]]+)? *= *|<\w+ (?=\[)|(?i:in) |ARRAY)|(?<=[])])[>;]$|,(?=\))"
#: A list of quoted words, each of which may be an id.
_QUOTED_IDS = r"""\[(?:\s*["'][\w-]+["']\s*,?)+\s*]"""
#: A word from code or from a sentence, unlike an id that is merely unknown.
_NO_ID = re.compile(r"[][(){}=]|:$|^[A-Z][a-z]+$")


def calls_by_id(texts: Collection[str], *, to_change: bool) -> dict[str, set[UUID]]:
    """Return each task id in these texts, with the primary keys of its calls in any state.

    :raises Unclear: a text has several columns, or a number with a thousands separator. With
        ``to_change``, also if a line may only mention one of its calls
    """
    items_of, found = _split(texts)
    chosen: dict[str, set[UUID]] = {}
    for text, items in items_of.items():
        ids = _ids_among(items, text, found)
        _refuse_table(text, ids, found)
        if to_change:
            _refuse_mentions(text, items, set(ids), found)
        chosen |= {id: found[id] for id in ids}
    pasted_lists.refuse_grouped_digits(" ".join(id for id in chosen if not found[id]))
    return chosen


def names_several(text: str) -> bool:
    """Return whether the text has the ids of several calls, even if some of those are unknown."""
    items_of, found = _split([text])
    return len(_named(text, set(_ids_among(items_of[text], text, found)), found)) > 1


def one_uuid(text: str) -> UUID:
    """Read an argument that is or contains one UUID, as a ``type`` for argparse."""
    try:
        (id,) = set(map(UUID, (pasted_lists.uuids_in(text) or [text]) + ANY_UUID.findall(text)))
    except ValueError:
        raise ArgumentTypeError(f"invalid UUID value: {text!r}. Enter one id alone.") from None
    return id


def _split(texts: Collection[str]) -> tuple[dict[str, list[str]], dict[str, set[UUID]]]:
    """Return the items of each text, and the calls of everything in the texts that may be an id.

    A caller may choose a task id that contains a separator or a quote. So each text is split in
    the way in which known ids cover most of it.
    """
    readings = {text: _readings(text) for text in texts}
    items = {id for each in readings.values() for ids in chain(*each) for id in ids}
    found = _look_up(items.union(*map(ANY_UUID.findall, texts)))
    return {text: _best(each, found) for text, each in readings.items()}, found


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


def _ids_among(items: list[str], text: str, found: dict[str, set[UUID]]) -> list[str]:
    """Return the items, unless the unknown ones show that the UUIDs are in code or a sentence."""
    unknown = [id for id in items if not found[id]]
    is_wrapped = any(pasted_lists.uuids_in(id) not in ([], [id]) for id in unknown)
    words = {id for id in unknown if id.isalpha()}.intersection(text.split(" "))
    is_prose = is_wrapped or (len(words) > 1 and pasted_lists.uuids_in(text))
    return list(_in_prose(text, found)) if is_prose else items


def _in_prose(text: str, found: dict[str, set[UUID]]) -> Iterator[str]:
    """Yield the UUIDs and other known ids. A mere number beside a UUID is no id."""
    for line in pasted_lists.split(text, pasted_lists.LINES):
        if found[line] or not pasted_lists.uuids_in(line):
            yield line
            continue
        for word in pasted_lists.split(line):
            is_id = found[word] and not word.isdigit()
            yield from [word] if is_id else pasted_lists.uuids_in(word)


def _refuse_table(text: str, ids: list[str], found: dict[str, set[UUID]]) -> None:
    cells = pasted_lists.split(text, pasted_lists.CELLS)
    for id in ids:
        if found[id] and re.search(r"[\s;,]", id):  # a known id may contain any separator
            text = text.replace(id, "id")
    is_split_at_blanks = ids == text.split()
    pasted_lists.refuse_columns(text, "; " if is_split_at_blanks else ";")
    if any(found[cell] or operation_id_of(cell) for cell in cells):  # log lines have commas too
        pasted_lists.refuse_csv(text)
    pasted_lists.refuse_grouped_digits(text.replace(",", " "))


def _refuse_mentions(
    text: str, items: list[str], ids: set[str], found: dict[str, set[UUID]]
) -> None:
    """Raise ``Unclear`` if a text that is more than a list has a line with several calls."""
    others = [item for item in items if not (found[item] or operation_id_of(item))]
    if not others or _is_list_in_code(text):
        return
    # Beside an unknown id, other ids than UUIDs still make a list.
    counted = ids if "\t" in text or any(map(_NO_ID.search, others)) else set()
    for line in pasted_lists.split(re.sub(_CONTINUED, " ", text), pasted_lists.LINES):
        if not found[line] and len(_named(line, counted, found)) > 1:
            raise pasted_lists.Unclear(
                "This has other text, and several ids in one line. An id may be only an argument "
                "of another call. Enter only the ids that you mean, as in FIRST,SECOND."
            )


def _is_list_in_code(text: str) -> bool:
    """Return whether the items are quoted ids, or UUIDs that are all written alike."""
    body = re.sub(_AROUND_LIST, "", text.strip(pasted_lists.PADDING))
    if re.fullmatch(_QUOTED_IDS, body):
        return True
    for separators in (pasted_lists.CELLS, pasted_lists.WORDS):
        forms = {ANY_UUID.subn("", item) for item in pasted_lists.split(body, separators)}
        if [count for _, count in forms] == [1]:
            return True
    return False


def _named(text: str, ids: set[str], found: dict[str, set[UUID]]) -> set[UUID | None]:
    """Return a key for each call that the text names by any UUID, or by one of these ids."""
    words, cells = pasted_lists.split(text), pasted_lists.split(text, pasted_lists.CELLS)
    known = {id for id in ids.intersection(words + cells) if found[id]}
    uuids = ANY_UUID.findall(" ".join(word for word in words if word not in known))
    return {min(found[id]) if found[id] else operation_id_of(id) for id in (*known, *uuids)}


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
