"""Stores the dead letters or operations of a run. The caller saves its counters."""

import json
from collections.abc import Iterable
from typing import Any
from uuid import UUID

from operations.choices import ItemState
from operations.database import array
from operations.models import ReplayRun
from sekali.database import sql_cursor

_INSERT = "INSERT INTO operations_replayitem (run_id, letter, operation, seq, state, note)"
_OF_OPERATIONS = f"""{_INSERT}
SELECT %(run)s, -seq, id, seq, %(state)s, %(note)s FROM operations_operation
WHERE id = ANY(%(ids)s::uuid[])
"""
_OF_LETTERS = f"""{_INSERT}
SELECT %(run)s, letter.id, letter.operation_id, coalesce(o.seq, 0), %(state)s, %(note)s
FROM operations_deadletter AS letter
LEFT JOIN operations_operation AS o ON o.id = letter.operation_id
WHERE letter.id = ANY(%(ids)s::bigint[])
"""
#: ``bulk_update()`` would cost as much as the decisions themselves.
_STORE = """
UPDATE operations_replayitem AS item
SET state = new ->> 1, note = new ->> 2, operation = (new ->> 3)::uuid
FROM jsonb_array_elements(%s::jsonb) AS new
WHERE item.id = (new -> 0)::bigint AND item.id = ANY(%s::bigint[])
"""


def store(items: Iterable[tuple[int, str, str, UUID | None]]) -> None:
    """Change items. Each is its primary key, with its new state, note and operation."""
    listed = list(items)
    with sql_cursor() as cursor:
        cursor.execute(_STORE, [json.dumps(listed, default=str), array(id for id, *_ in listed)])


def add(run: ReplayRun, ids: Iterable[int] | Iterable[UUID], *, skipped: str = "") -> None:
    """Add operations to a bulk run, or dead letters to any other.

    :param skipped: why the run leaves them alone; empty: it acts on them
    """
    state = ItemState.SKIPPED if skipped else ItemState.WAITING
    if listed := list(ids):
        parameters: Any = {
            "run": run.pk,
            "ids": array(listed),
            "state": state.value,
            "note": skipped,
        }
        with sql_cursor() as cursor:
            cursor.execute(_OF_OPERATIONS if run.is_bulk else _OF_LETTERS, parameters)
            setattr(run, state.value, getattr(run, state.value) + cursor.rowcount)
