"""How runs and their items are stored. Dispatchers of earlier releases read the same rows.

The tables were made for dead letters, and runs over calls came later:

- A run over letters has its filter in ``filter``, and has collected them up to ``collected_to``.
- A run over calls has its filter in ``selection`` and its options in ``filter``. It has yet to
  collect the calls from ``next_operation`` to ``last_operation``.
- The item of a call has the call's negative ``seq`` in ``letter``, which must be unique.
- Only the text of ``pause_reason`` tells why a run is paused.
"""

import hashlib
import json
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any
from uuid import UUID

from django.db.models import Exists, OuterRef, Q

from operations.choices import ItemState, RunState
from operations.database import array
from operations.models import Operation, ReplayItem, ReplayRun
from operations.models.run_state_field import stored_state
from operations.selection import letter_filter
from operations.selection.call_filter import CallFilter
from operations.selection.query import Item, Selection
from operations.states import loops
from sekali.database import sql_cursor

#: SQL for a dead letter ``later`` that has arrived since the run acted on ``item``.
IS_LATER_LETTER = "later.operation_id = item.operation AND later.id > item.letter"
#: The ``pause_reason`` of a run that a person has paused, and of one that waits for something.
PAUSED_BY = "By {}."
KIND_IS_PAUSED = "The kind {} is paused. Resume it first."
AWAITED_KIND = f"^{KIND_IS_PAUSED.format('([!-~]+)')}$"
BREAKER_IS_OPEN = "The circuit breaker of {} is open."
AWAITED_DEPENDENCY = f"^{BREAKER_IS_OPEN.format('(.+)')}$"


def decision_of(action: str, selection: Selection) -> dict[str, Any]:
    """The columns in which equal runs agree."""
    calls, letters = selection.calls, selection.letters
    if letters is None:
        return {"action": str(action), "selection": calls.as_json()}
    decision: dict[str, Any] = {
        "action": str(action),
        "filter": letters.as_query(),
        "payload": selection.payload,
        "force": selection.force,
    }
    if calls.state:  # the filter has come from a list or a command for calls in any state
        decision["selection"] = calls.as_json()
        # In a filter of dead letters, "since" and "until" would be times of death.
        names = {"kind": "kind", "since": "accepted_since", "until": "accepted_until"}
        texts = calls.as_query()
        decision["filter"] |= {names[name]: texts[name] for name in names if name in texts}
    return decision


def options_of(selection: Selection) -> dict[str, Any]:
    """The options that are set, and that make two runs with one decision differ."""
    options = {
        "limit": selection.limit,
        "skip_surprises": selection.skip_surprises,
        "confirm_names": selection.calls.confirm_names,
        "cancelled_by": selection.calls.cancelled_by,
    }
    return {name: value for name, value in options.items() if value}


def digest_of(decision: dict[str, Any]) -> str:
    """The same text for two equal runs."""
    return hashlib.sha256(json.dumps(decision, sort_keys=True).encode()).hexdigest()


def columns_of(action: str, selection: Selection) -> dict[str, Any]:
    """The columns that say what a new run selects."""
    columns = decision_of(action, selection)
    if selection.letters is None:
        return columns | {"filter": options_of(selection), "force": False, "last_letter": 0}
    newest = selection.letters.up_to_now().newest or 0
    counted = selection.letters.newest
    return columns | {"last_letter": newest if counted is None else min(counted, newest)}


def range_of(calls: CallFilter, extent: dict[str, tuple[UUID, UUID]]) -> dict[str, Any]:
    """The further columns of a run whose calls a dispatcher collects.

    :param extent: the first and the last id of each kind
    """
    columns: dict[str, Any] = {
        "next_operation": min(first for first, _ in extent.values()),
        "last_operation": max(last for _, last in extent.values()),
    }
    # A dispatcher must know each kind whose arguments it compares, so only those are named.
    # The tasks inside loops are not among those of the extent.
    if calls.where and not extent.keys() & set(loops.KINDS):
        columns["selection"] = replace(calls, kinds=tuple(extent)).as_json()
    return columns


def can_be_collected(selection: Selection) -> bool:
    """Whether a dispatcher of any release can find the items from the run's columns."""
    if selection.letters is None:
        calls = selection.calls
        return selection.counted is None and not (calls.confirm_names or calls.cancelled_by)
    return selection.calls == CallFilter() and not selection.letters.error


def selection_of(run: ReplayRun) -> Selection:
    """Read a run's selection. A filter of letters is read only while the run still collects."""
    if run.is_bulk:
        return Selection(
            CallFilter.of(run),
            limit=run.filter.get("limit"),
            skip_surprises="skip_surprises" in run.filter,
        )
    letters = letter_filter.LetterFilter() if run.collected else _letters_of(run)
    return Selection.of(letters, force=run.force, payload=run.payload)


def _letters_of(run: ReplayRun) -> letter_filter.LetterFilter:
    return letter_filter.parse(run.filter, keep_quotes=True)


def next_range(run: ReplayRun, size: int) -> tuple[Q, Any]:
    """The rows in which a run looks for its next items, and the primary key at which they end.

    No index has the calls of every filter in order. So a run walks the primary key, ``size`` rows
    at a time, and no statement takes long however many there are.
    """
    if not run.is_bulk:
        return Q(pk__gt=run.collected_to, pk__lte=run.last_letter), run.last_letter
    ahead = Operation.objects.filter(pk__range=(run.next_operation, run.last_operation))
    in_order = ahead.order_by("pk").values_list("pk", flat=True)
    end = next(iter(in_order[size - 1 : size]), run.last_operation)
    return Q(pk__range=(run.next_operation, end)), end


def note_collected(run: ReplayRun, up_to: Any) -> None:
    """Note that the run has its items up to this primary key. The caller saves the run."""
    if run.is_bulk:
        run.collected = up_to == run.last_operation
        run.next_operation = up_to if run.collected else UUID(int=up_to.int + 1)
    else:
        run.collected = up_to == run.last_letter
        run.collected_to = up_to


def count_uncollected(run: ReplayRun) -> int:
    """How many dead letters have no item yet. Calls would take too long to count."""
    letters = None if run.collected or run.finished_at else selection_of(run).letters
    if letters is None:
        return 0
    return letters.letters().filter(pk__gt=run.collected_to, pk__lte=run.last_letter).count()


def state_column(action: str, state: str) -> dict[str, str]:
    """The argument by which ``update()`` gives a run this state."""
    return {"state": stored_state(action, state)}


def is_paused_by_person(run: ReplayRun) -> bool:
    start = PAUSED_BY.partition("{")[0]
    return run.state == RunState.PAUSED and run.pause_reason.startswith(start)


def awaited_kind(run: ReplayRun) -> str:
    """The kind whose pause has paused this run; empty if there is none."""
    return _named_in_pause(run, AWAITED_KIND)


def awaited_dependency(run: ReplayRun) -> str:
    """The dependency whose circuit breaker has paused this run; empty if there is none."""
    return _named_in_pause(run, AWAITED_DEPENDENCY)


def _named_in_pause(run: ReplayRun, pattern: str) -> str:
    named = re.match(pattern, run.pause_reason)
    return named[1] if named and run.state == RunState.PAUSED else ""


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
    """Store and count the items of a scan. The caller saves the run."""
    groups = defaultdict(list)
    for item in items:
        groups[str(item.state), item.note].append(item.id)
    with sql_cursor() as cursor:
        for (state, note), ids in groups.items():
            parameters: Any = {"run": run.pk, "ids": array(ids), "state": state, "note": note}
            cursor.execute(_ADD_CALLS if run.is_bulk else _ADD_LETTERS, parameters)
            setattr(run, state, getattr(run, state) + cursor.rowcount)


def add_later_letters(run: ReplayRun, last_letter: int, items: list[Item] | None) -> int:
    """Extend a run to the letters that match by now, and count them. The caller saves the run.

    :param items: all that match, unless a dispatcher collects them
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


#: ``bulk_update()`` would cost as much as the decisions themselves.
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
    """The condition for the calls whose item in this run has succeeded."""
    return Exists(run.items.filter(letter=-OuterRef("seq"), state=ItemState.SUCCEEDED))


def repeats_made_by(runs: Iterable[int]) -> set[UUID]:
    """The calls that these runs have made. The item of a call that has run again names the new one.

    A repeat may succeed after its run has counted it as failed, or has stopped following it.
    """
    is_repeat = Exists(Operation.objects.filter(pk=OuterRef("operation"), seq__gt=OuterRef("seq")))
    made = ItemState.IN_PROGRESS, ItemState.SUCCEEDED, ItemState.FAILED
    items = ReplayItem.objects.filter(
        Q(state__in=made) | Q(is_repeat, state=ItemState.SKIPPED), run__in=runs
    )
    return {id for id in items.values_list("operation", flat=True) if id}
