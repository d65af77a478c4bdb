"""How bulk actions are stored.

A bulk action is a ``ReplayRun``, with an *item* for each selected call or dead letter. The tables
were designed for dead letters, so actions on calls (``is_bulk``) use them differently:

- An action on dead letters has its filter in ``filter``, and has collected its items up to the id
  ``collected_to``.
- An action on calls has its filter in ``selection`` and its options in ``filter``. It has yet to
  collect the calls from ``next_operation`` to ``last_operation``.
- The item of a call has the call's negated ``seq`` in ``letter``, because that column must be
  unique.
"""

import hashlib
import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any
from uuid import UUID

from django.db.models import Exists, OuterRef, Q, QuerySet

from operations.formats.choices import ItemState, RunAction
from operations.models import DeadLetter, Operation, ReplayItem, ReplayRun
from operations.operators.bulk_actions import letter_filter, pause_causes
from operations.operators.bulk_actions.call_filter import CallFilter
from operations.operators.bulk_actions.query import Item, Selection
from operations.store.claiming import map_calls
from operations.store.database import array
from sekali.database import sql_cursor

#: SQL that is true if ``later`` is a newer dead letter of the call that ``item`` follows.
IS_LATER_LETTER = "later.operation_id = item.operation AND later.id > item.letter"


def decision_of(action: str, selection: Selection) -> dict[str, Any]:
    """Return the columns for the action and its filter, which identical bulk actions share."""
    calls, letters = selection.calls, selection.letters
    if letters is None:
        return {"action": str(action), "selection": calls.as_json()}
    decision: dict[str, Any] = {
        "action": str(action),
        "filter": letters.as_query(),
        "payload": selection.payload,
        "force": selection.force,
    }
    if calls.state:  # the dead letters were selected through a list or a command for calls
        decision["selection"] = calls.as_json()
        # Rename "since" and "until". In a filter of dead letters they would mean when the call
        # died, and here they mean when it was accepted.
        names = {"kind": "kind", "since": "accepted_since", "until": "accepted_until"}
        texts = calls.as_query()
        decision["filter"] |= {names[name]: texts[name] for name in names if name in texts}
    return decision


def options_of(selection: Selection) -> dict[str, Any]:
    """Return the options that are set. They distinguish bulk actions with the same filter."""
    options = {
        "limit": selection.limit,
        "skip_surprises": selection.skip_surprises,
        "force": selection.force,
        "confirm_names": selection.calls.confirm_names,
        "cancelled_by": selection.calls.cancelled_by,
    }
    return {name: value for name, value in options.items() if value}


def digest_of(decision: dict[str, Any]) -> str:
    """Return a hash of the decision, which is equal for identical bulk actions."""
    return hashlib.sha256(json.dumps(decision, sort_keys=True).encode()).hexdigest()


def columns_of(action: str, selection: Selection) -> dict[str, Any]:
    """Return the columns that say what a new bulk action selects."""
    columns = decision_of(action, selection)
    if selection.letters is None:
        options = {"filter": options_of(selection), "force": selection.force}
        return columns | options | {"last_letter": 0}
    newest = selection.letters.up_to_now().newest or 0
    counted = selection.letters.newest
    return columns | {"last_letter": newest if counted is None else min(counted, newest)}


def range_of(calls: CallFilter, extent: dict[str, tuple[UUID, UUID]]) -> dict[str, Any]:
    """Return the columns for the range of ids in which the dispatcher will collect calls.

    :param extent: the first and the last id of each task and operation
    """
    columns: dict[str, Any] = {
        "next_operation": min(first for first, _ in extent.values()),
        "last_operation": max(last for _, last in extent.values()),
    }
    # Narrow the filter to the tasks and operations that have calls, because the dispatcher must
    # know each one whose arguments it compares. Don't narrow it if there is a ``map()`` or chunk,
    # whose inner task isn't in ``extent``.
    if calls.where and not extent.keys() & set(map_calls.KINDS):
        columns["selection"] = replace(calls, kinds=tuple(extent)).as_json()
    return columns


def can_be_collected(selection: Selection) -> bool:
    """Return whether the dispatcher can find the items from the stored filter."""
    if selection.letters is None:
        calls = selection.calls
        return selection.counted is None and not (calls.confirm_names or calls.cancelled_by)
    return selection.calls == CallFilter() and not selection.letters.error


def selection_of(run: ReplayRun) -> Selection:
    """Read a bulk action's selection. A dead letter filter is parsed only while collecting."""
    if run.is_bulk:
        return Selection(
            CallFilter.of(run),
            limit=run.filter.get("limit"),
            skip_surprises="skip_surprises" in run.filter,
            force=run.force,
        )
    letters = letter_filter.LetterFilter() if run.collected else _letters_of(run)
    return Selection.of(letters, force=run.force, payload=run.payload)


def _letters_of(run: ReplayRun) -> letter_filter.LetterFilter:
    return letter_filter.parse(run.filter, keep_quotes=True)


def next_range(run: ReplayRun, size: int) -> tuple[Q, Any]:
    """Return a condition for the next rows to scan for items, and the last primary key in it.

    No index has the calls of every filter in order. A bulk action therefore walks the primary key,
    ``size`` rows at a time, so that no statement takes long however many calls there are.
    """
    if not run.is_bulk:
        return Q(pk__gt=run.collected_to, pk__lte=run.last_letter), run.last_letter
    ahead = Operation.objects.filter(pk__range=(run.next_operation, run.last_operation))
    in_order = ahead.order_by("pk").values_list("pk", flat=True)
    end = next(iter(in_order[size - 1 : size]), run.last_operation)
    return Q(pk__range=(run.next_operation, end)), end


def note_collected(run: ReplayRun, up_to: Any) -> None:
    """Record that the items are collected up to this primary key. The caller saves ``run``."""
    if run.is_bulk:
        run.collected = up_to == run.last_operation
        run.next_operation = up_to if run.collected else UUID(int=up_to.int + 1)
    else:
        run.collected = up_to == run.last_letter
        run.collected_to = up_to


def uncollected(run: ReplayRun) -> QuerySet[DeadLetter]:
    """Return the matching dead letters that the bulk action has not yet stored as items."""
    letters = None if run.collected or run.finished_at else selection_of(run).letters
    if letters is None:
        return DeadLetter.objects.none()
    return letters.letters().filter(pk__gt=run.collected_to, pk__lte=run.last_letter)


def only_letter(run: ReplayRun) -> int | None:
    """Return the id of the dead letter, if the bulk action's filter names a single one."""
    id = str(run.filter.get("id", ""))
    return int(id) if id.isdecimal() else None


def only_call(run: ReplayRun) -> UUID | None:
    """Return the id of the call, if the bulk action replays a single dead letter."""
    if run.action != RunAction.REPLAY:
        return None
    letter = only_letter(run)  # known before a dispatcher has collected the items
    if run.collected and run.total == 1:
        letter = run.items.values_list("letter", flat=True).first()
    return DeadLetter.objects.filter(pk=letter or 0).values_list("operation", flat=True).first()


def undoes_cancel(run: ReplayRun) -> bool:
    """Return whether this bulk action runs the calls of a bulk cancel again."""
    return "cancelled_by" in run.filter


def is_paused_by_person(run: ReplayRun) -> bool:
    return pause_causes.subject_of(run, pause_causes.PERSON) is not None


def awaited_kind(run: ReplayRun) -> str:
    """Return the paused task or operation that this bulk action is waiting for, or ``""``."""
    return pause_causes.subject_of(run, pause_causes.KIND) or ""


def awaited_dependency(run: ReplayRun) -> str:
    """Return the dependency whose circuit breaker has paused this bulk action, or ``""``."""
    return pause_causes.subject_of(run, pause_causes.DEPENDENCY) or ""


_INSERT = "INSERT INTO operations_replayitem (run_id, letter, operation, seq, state, note)"
_ADD_CALLS = f"""{_INSERT}
SELECT %(run)s, -seq, id, seq, %(state)s, %(note)s FROM operations_operation
WHERE id = ANY(%(ids)s::uuid[])
"""
_ADD_LETTERS = f"""{_INSERT}
SELECT %(run)s, letter.id, letter.operation_id, coalesce(o.seq, 0), %(state)s, %(note)s
FROM operations_deadletter AS letter
LEFT JOIN operations_operation AS o ON o.id = letter.operation_id
WHERE letter.id = ANY(%(ids)s::bigint[])
"""


def add_items(run: ReplayRun, items: Iterable[Item]) -> None:
    """Store the items, and add them to the bulk action's counters. The caller saves ``run``."""
    groups = defaultdict(list)
    for item in items:
        groups[str(item.state), item.note].append(item.id)
    with sql_cursor() as cursor:
        for (state, note), ids in groups.items():
            parameters: Any = {"run": run.pk, "ids": array(ids), "state": state, "note": note}
            cursor.execute(_ADD_CALLS if run.is_bulk else _ADD_LETTERS, parameters)
            setattr(run, state, getattr(run, state) + cursor.rowcount)


def add_later_letters(run: ReplayRun, last_letter: int, items: list[Item] | None) -> int:
    """Extend a bulk action to newer matching dead letters, and return their number.

    The caller saves ``run``.

    :param items: all matches, or None if the dispatcher collects them
    """
    if items is None:
        letters = _letters_of(run).letters()
        count = letters.filter(pk__gt=run.last_letter, pk__lte=last_letter).count()
    else:
        known = set(run.items.values_list("letter", flat=True))
        later = [item for item in items if item.id not in known]
        add_items(run, later)
        count = len(later)
    if count:
        run.last_letter, run.collected = max(run.last_letter, last_letter), items is not None
    return count


_READ = """
SELECT item.id, letter, operation, item.seq, coalesce(o.kind, ''), coalesce(o.payload_revision, 0)
FROM (
    SELECT * FROM operations_replayitem WHERE run_id = %s AND state = %s AND seq > %s
    ORDER BY seq, letter LIMIT %s
) AS item
LEFT JOIN LATERAL (
    SELECT kind, payload_revision FROM operations_operation WHERE id = item.operation LIMIT 1
) AS o ON true
ORDER BY item.seq, letter
"""


def read_items(run: ReplayRun, state: str, limit: int, *, after: int = -1) -> list[Item]:
    """The first items in this state, in the order in which their calls were accepted.

    :param after: leave out the items up to this ``seq``
    """
    with sql_cursor() as cursor:
        cursor.execute(_READ, [run.pk, str(state), after, limit])
        return [
            Item(
                operation if letter < 0 else letter,
                seq,
                kind,
                state=state,
                row=row,
                operation=operation,
                payload_revision=revision,
            )
            for row, letter, operation, seq, kind, revision in cursor.fetchall()
        ]


#: Items are saved with raw SQL, because ``bulk_update()`` would cost as much as acting on them.
_SAVE = """
UPDATE operations_replayitem AS item
SET state = new ->> 1, note = new ->> 2, operation = (new ->> 3)::uuid
FROM jsonb_array_elements(%s::jsonb) AS new
WHERE item.id = (new -> 0)::bigint AND item.id = ANY(%s::bigint[])
"""


def save_items(items: Sequence[Item]) -> None:
    rows = [(item.row, item.state, item.note, item.operation) for item in items]
    with sql_cursor() as cursor:
        cursor.execute(_SAVE, [json.dumps(rows, default=str), array(item.row for item in items)])


def has_succeeded_in(run: ReplayRun) -> Exists:
    """Return a condition for the calls whose item in this bulk action has succeeded."""
    return Exists(run.items.filter(letter=-OuterRef("seq"), state=ItemState.SUCCEEDED))


def repeats_made_by(runs: Iterable[int]) -> set[UUID]:
    """Return the ids of the new calls that these "run again" bulk actions have created.

    Once a call has run again, its item points to the new call. Failed and skipped items count too,
    because their new call may still succeed later.
    """
    is_repeat = Exists(Operation.objects.filter(pk=OuterRef("operation"), seq__gt=OuterRef("seq")))
    is_made = ~Q(state__in=(ItemState.WAITING, ItemState.SKIPPED))
    items = ReplayItem.objects.filter(is_made | Q(is_repeat, state=ItemState.SKIPPED), run__in=runs)
    return {id for id in items.values_list("operation", flat=True) if id}
