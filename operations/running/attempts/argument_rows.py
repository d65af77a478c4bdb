"""Finds the model instances among a call's arguments, and the fields that decorators set on them.

``@leased`` reloads these instances once it has the lease. A value that a decorator above
``@leased`` has assigned must be copied to the reloaded instance.
"""

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from copy import deepcopy
from typing import Any

from django.db.models import Model

from operations.definitions import records
from operations.observability import logs

log = logs.get_logger(__name__)


def rows_in(value: Any) -> Iterator[Model]:
    """Yield the model instances in a value, also inside collections and dataclasses."""
    if isinstance(value, Model):
        yield value
    elif isinstance(value, Mapping | list | tuple | set | frozenset):
        for item in value.items() if isinstance(value, Mapping) else value:
            yield from rows_in(item)
    elif records.is_record(type(value)):
        yield from rows_in(records.attributes_of(value))


def contains_row(value: Any) -> bool:
    return next(rows_in(value), None) is not None


class Snapshot:
    """The model instances in a call's arguments, with the values that they were loaded with."""

    def __init__(self, payload: Any) -> None:
        self._rows = [(row, row.pk, _values_of(row)) for row in rows_in(payload)]

    def apply_changes_to(self, fresh: Any) -> None:
        """Copy the fields that changed since the snapshot to the same rows in ``fresh``."""
        successors: defaultdict[tuple[type, Any], deque[Model]] = defaultdict(deque)
        for row in rows_in(fresh):
            successors[type(row), row.pk].append(row)
        for row, pk, values in self._rows:
            if waiting := successors[type(row), pk]:
                _copy_changes(row, values, waiting.popleft())


def _values_of(row: Model) -> dict[Any, Any]:
    deferred = row.get_deferred_fields()
    values = {}
    for field in row._meta.concrete_fields:
        if field.attname not in deferred:
            value = getattr(row, field.attname)
            values[field] = deepcopy(value) if isinstance(value, dict | list) else value
    return values


def _copy_changes(row: Model, before: dict[Any, Any], successor: Model) -> None:
    """Copy changed fields to ``successor``, except those that also changed in the database.

    A decorator may have saved its value, and the lease's last holder may have replaced that value
    since. For example, the decorator's "running" must not hide the holder's "paid", and a saved
    ``F()`` expression must not be applied twice.
    """
    for field, old in before.items():
        own = getattr(row, field.attname)
        if _is_same(own, old):
            continue
        stored = getattr(successor, field.attname)
        if _is_same(stored, old):
            setattr(successor, field.attname, own)
        elif not (_is_same(stored, own) or hasattr(own, "resolve_expression")):
            reason = "It was changed in the database too. Move the decorator below @leased."
            log.warning("field_change_dropped", extra={"field": str(field), "reason": reason})


def _is_same(one: Any, other: Any) -> bool:
    # For arrays such as NumPy's, ``==`` returns an array instead of a boolean.
    return one is other or (one == other) is True
