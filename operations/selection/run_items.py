"""Adds dead letters or operations to a run. The caller saves the run's counters."""

from collections.abc import Iterable
from typing import Any
from uuid import UUID

from operations.choices import ItemState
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


def add(run: ReplayRun, ids: Iterable[int] | Iterable[UUID], *, skipped: str = "") -> None:
    """Add operations to a bulk run, or dead letters to any other.

    :param skipped: why the run leaves them alone; empty: it acts on them
    """
    state = ItemState.SKIPPED if skipped else ItemState.WAITING
    if listed := list(ids):
        parameters: Any = {"run": run.pk, "ids": listed, "state": state.value, "note": skipped}
        with sql_cursor() as cursor:
            cursor.execute(_OF_OPERATIONS if run.is_bulk else _OF_LETTERS, parameters)
            setattr(run, state.value, getattr(run, state.value) + cursor.rowcount)
