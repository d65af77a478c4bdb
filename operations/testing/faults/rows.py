"""Finds out how an episode has changed the project's rows, in a form that two runs can share.

Ids, times and UUIDs differ in each run, so they count only as set or not set.
"""

import datetime as dt
from collections import Counter, defaultdict
from decimal import Decimal
from functools import cache
from typing import Any, NamedTuple
from uuid import UUID

import psycopg
from django.apps import apps

from operations.testing.faults.hooks import SEKALI
from operations.testing.faults.records import Changes

Table = dict[Any, dict[str, Any]]
SET = "set"


class Step(NamedTuple):
    """The amount by which a number has changed."""

    size: Any


@cache
def models_by_table() -> dict[str, Any]:
    """Return the models whose rows count. The others only record requests and calls."""
    left_out = (*SEKALI, "sessions", "admin", "django_celery_results")
    models = apps.get_models(include_auto_created=True)
    concrete = (each for each in models if not each._meta.proxy)
    return {each._meta.db_table: each for each in concrete if each._meta.app_label not in left_out}


class Rows:
    def __init__(self) -> None:
        self._before: dict[tuple[Any, Any], Table] = {}

    def before_write(self, db: Any, model: Any) -> None:
        if (db.alias, model) not in self._before:
            self._before[db.alias, model] = read(db, model)

    def changes(self, connections: Any) -> tuple[Changes, str]:
        """Return the changes, and the text of the rows that have changed."""
        found: Changes = defaultdict(Counter)
        texts = []
        for (alias, model), before in self._before.items():
            after, label = read(connections[alias], model), model._meta.label
            ids = {f.column for f in model._meta.fields if f.is_relation or f.primary_key}
            for _ in before.keys() - after.keys():
                found[label, "", "deleted"][SET] += 1
            for pk, row in after.items():
                old = before.get(pk)
                if old is None:
                    found[label, "", "added"][SET] += 1
                for column, value in row.items():
                    if old is None:
                        found[label, column, "added"][_plain(value, is_id=column in ids)] += 1
                    elif old[column] != value:
                        new = _plain(value, is_id=column in ids, old=old[column])
                        found[label, column, "changed"][new] += 1
                texts += [str(row)] * (row != old)
        return dict(found), " ".join(texts)


def read(db: Any, model: Any) -> Table:
    """Read a table past Django, so that the test's count of queries stays the same."""
    cursor = psycopg.ClientCursor(db.connection)
    cursor.execute(f"SELECT * FROM {db.ops.quote_name(model._meta.db_table)}")  # noqa: S608
    names = [column.name for column in cursor.description or ()]
    key = [field.column for field in model._meta.pk_fields]
    rows = (dict(zip(names, values, strict=True)) for values in cursor)
    return {" ".join(str(row[column]) for column in key): row for row in rows}


def _plain(value: Any, *, is_id: bool, old: Any = None) -> Any:
    if value is not None and (is_id or isinstance(value, dt.date | dt.time | dt.timedelta | UUID)):
        return SET
    if {type(value), type(old)} <= {int, float, Decimal}:
        return Step(value - old)
    return str(value) if isinstance(value, Decimal) else repr(value)
