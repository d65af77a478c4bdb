"""Finds a person's text in all of Sekali's tables.

The tables and their columns come from the models, so a new one is searched without a change here.
"""

import json
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import psycopg
from django.apps import apps
from django.db import connections, models, transaction

from operations.definitions import encrypted_responses, step_secrets
from operations.errors import BadPayload
from operations.models import Operation, Step, StoredResponse
from operations.operators.erasure.own_structure import data_in_column
from operations.operators.erasure.personal_text import PersonalText
from sekali.routing import home_of

Table = type[models.Model]

_TYPES = ("CharField", "TextField", "JSONField", "BinaryField", "ArrayField")
#: Columns that aren't searched, since they hold only digests, or names of code and servers.
_IMPERSONAL = {
    *("kind", "kinds", "task", "queue", "worker", "claimed_by", "deployment", "muted_kinds"),
    *("serializer", "signature", "fingerprint", "digest", "message_id"),
}
#: A row with one of these words is always checked in Python. It may have the text in Base64, which
#: ``ILIKE`` can't find.
_HINTS = ["%opaque%", "%base64%", f"%{step_secrets.ENCRYPTED}%"]


@dataclass(frozen=True)
class Hit:
    """A row that contains the text.

    :param columns: the columns with the text. Empty if the text is only part of a longer word
    :param call: the id of the call to which the row belongs
    """

    table: Table
    pk: Any
    columns: frozenset[str]
    call: uuid.UUID | None


def search(text: PersonalText) -> list[Hit]:
    """Return the rows that contain the text. This scans every table in full, but locks no row."""
    return [hit for table in tables() for hit in _search_table(table, text)]


def tables() -> list[Table]:
    """Return the models that have a table with a column to search."""
    found = [*apps.get_app_config("operations").get_models()]
    found += apps.get_app_config("locks").get_models()
    return [each for each in found if each._meta.managed and not each._meta.proxy and _fields(each)]


@contextmanager
def unlogged_cursor(table: Table, *, streams: bool = False) -> Iterator[Any]:
    """Yield a raw psycopg cursor in a transaction, so that Django logs no personal parameter."""
    database = connections[home_of(table._meta.app_label)]
    with transaction.atomic(database.alias), database.wrap_database_errors:
        session = database.connection
        with session.cursor("sekali_text") if streams else psycopg.ClientCursor(session) as cursor:
            yield cursor


def _fields(table: Table) -> list[Any]:
    return [
        field
        for field in table._meta.concrete_fields
        if field.get_internal_type() in _TYPES and not field.choices
        if field.name not in _IMPERSONAL
    ]


def _search_table(table: Table, text: PersonalText) -> Iterator[Hit]:
    """Yield one table's hits. SQL preselects rows roughly, and ``text`` then checks each one."""
    fields = _fields(table)
    model, names = str(table._meta.model_name), [field.name for field in fields]
    has_call = any(field.attname == "operation_id" for field in table._meta.concrete_fields)
    call = "id" if table is Operation else "operation_id" if has_call else "NULL"
    columns = ", ".join(f'"{field.column}"' for field in fields)
    patterns = [[f"%{part}%" for part in parts] for parts in text.plain_parts]
    conditions = ["content ILIKE ALL(%s::text[])"] * len(patterns)
    if table is StoredResponse:
        conditions.append("encrypted IS NOT NULL")
    sql = f"""
    SELECT "{table._meta.pk.column}", {call}, {columns} FROM (
        SELECT *, concat_ws(' ', {", ".join(map(_as_text, fields))}) COLLATE "C" AS content
        FROM {table._meta.db_table} OFFSET 0
    ) AS whole WHERE {" OR ".join(conditions)} OR content LIKE ANY(%s::text[])
    """
    with unlogged_cursor(table, streams=True) as cursor:
        cursor.connection.execute("SET LOCAL statement_timeout = 0", prepare=False)
        for pk, call_id, *values in cursor.execute(sql, [*patterns, _HINTS]):
            row = dict(zip(names, values, strict=True))
            if table is Step:
                row["result"] = _readable(row["result"])
            if table is StoredResponse and (encrypted := row.pop("encrypted")):
                row["body"] = encrypted_responses.users_data(encrypted, row["body"])
            data = {name: data_in_column(model, name, value) for name, value in row.items()}
            distinct = frozenset(name for name in row if text.is_distinctly_in(row[name]))
            if distinct or text.is_part_of(list(data.values())):
                found = frozenset(name for name, value in data.items() if text.is_in(value))
                yield Hit(table, pk, found | distinct, call_id)


def _readable(result: str) -> str:
    """Return a step's result as JSON text, decrypted if its ``SECRET_KEY`` is still known."""
    if step_secrets.ENCRYPTED in result:
        with suppress(BadPayload):
            return json.dumps(step_secrets.decrypted(json.loads(result)), ensure_ascii=False)
    return result


def _as_text(field: Any) -> str:
    is_binary = isinstance(field, models.BinaryField)
    return f"encode(\"{field.column}\", 'escape')" if is_binary else f'"{field.column}"'
