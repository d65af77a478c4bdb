"""Describes Sekali's part of a migrated database, as the text of ``docs/schema.sql``."""

import re
import textwrap
import tomllib
from collections.abc import Mapping

from django.apps import apps
from django.db import connection

from deploy.local import TREE

#: Stands where a purpose is missing.
MISSING = "NO PURPOSE GIVEN"

_HEADER = """\
-- Sekali's tables, indexes, triggers and functions, as the migrations leave them.
-- `make schema` generates this file, and takes the purposes from docs/site/schema_purposes.toml.
-- It is for reading. Create the tables with `manage.py migrate`.
"""
_OURS = "~ '^(operations|locks)_'"
_TABLES = f"""
SELECT oid, relname, reloptions FROM pg_class
WHERE relkind = 'r' AND relname {_OURS} AND pg_table_is_visible(oid) ORDER BY relname COLLATE "C"
"""
_COLUMNS = """
SELECT attname, format_type(atttypid, atttypmod), attnotnull, attidentity <> '',
    pg_get_expr(adbin, adrelid, true)
FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
WHERE attrelid = %s AND attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
_CONSTRAINTS = """
SELECT pg_get_constraintdef(oid, true) FROM pg_constraint
WHERE conrelid = %s AND contype IN ('p', 'f', 'c')
ORDER BY contype DESC, pg_get_constraintdef(oid, true) COLLATE "C"
"""
_INDEXES = """
SELECT relname, pg_get_indexdef(indexrelid, 0, true)
FROM pg_index JOIN pg_class ON oid = indexrelid
WHERE indrelid = %s AND NOT indisprimary ORDER BY relname COLLATE "C"
"""
_TRIGGERS = """
SELECT tgname, pg_get_triggerdef(oid, true) FROM pg_trigger
WHERE tgrelid = %s AND NOT tgisinternal ORDER BY tgname COLLATE "C"
"""
_SEQUENCES = f"""
SELECT relname, seqstart, seqincrement FROM pg_sequence JOIN pg_class ON oid = seqrelid
WHERE relname {_OURS} AND NOT EXISTS (
    SELECT FROM pg_depend WHERE objid = seqrelid AND classid = pg_class.tableoid AND deptype = 'i'
) ORDER BY relname COLLATE "C"
"""
_FUNCTIONS = f"""
SELECT proname, pg_get_functiondef(oid) FROM pg_proc WHERE proname {_OURS}
ORDER BY proname COLLATE "C", pronargs
"""
PURPOSES = "docs/site/schema_purposes.toml"


class Schema:
    """:param purposes: by the name of an index, trigger, sequence, function or ``table.column``"""

    def __init__(self, purposes: Mapping[str, str]) -> None:
        self._purposes = purposes
        #: The names whose purpose the text needs.
        self.names: set[str] = set()
        self._models = {
            model._meta.db_table: model
            for model in apps.get_models()
            if model._meta.managed and not model._meta.proxy
        }
        parts = [_HEADER, *(self._table(*row) for row in _rows(_TABLES))]
        for name, start, step in _rows(_SEQUENCES):
            statement = f"CREATE SEQUENCE {name} START {start} INCREMENT {step};\n"
            parts.append(self._purpose(name) + statement)
        for name, stored in _rows(_FUNCTIONS):
            source = stored.replace("OR REPLACE FUNCTION public.", "FUNCTION ")
            parts.append(f"{self._purpose(name)}{source.strip()};\n")
        self.text = "\n\n".join(parts).replace("``", "`")

    def _table(self, oid: int, name: str, options: list[str] | None) -> str:
        model = self._models.get(name)
        helps = {field.column: field.help_text for field in model._meta.fields} if model else {}
        for key in self._purposes:
            if (column := key.removeprefix(f"{name}.")) != key and column in helps:
                helps[column] = self._purposes[key]
                self.names.add(key)
        lines = [(_column(*row), helps.get(row[0])) for row in _rows(_COLUMNS, oid)]
        lines += [(_wrapped(_plain(text), 4), "") for (text,) in _rows(_CONSTRAINTS, oid)]
        body = "".join(
            f"    {line}{',' * (place < len(lines))}{f'  -- {text}' if text else ''}\n"
            for place, (line, text) in enumerate(lines, 1)
        )
        tuning = _wrapped(f" WITH ({', '.join(options)})") if options else ""
        about = (model.__doc__ or "").partition("\n\n")[0] if model else "No model uses it."
        parts = [f"{_comment(about)}CREATE TABLE {name} (\n{body}){tuning};\n"]
        for index, stored in _rows(_INDEXES, oid):
            text = _wrapped(_plain(stored).replace(" USING btree", ""))
            parts.append(f"{self._purpose(index, _of_django(model, index))}{text};\n")
        for trigger, text in _rows(_TRIGGERS, oid):
            parts.append(f"{self._purpose(trigger)}{_wrapped(_plain(text))};\n")
        return "\n".join(parts)

    def _purpose(self, name: str, default: str = "") -> str:
        if name in self._purposes or not default:
            self.names.add(name)
        return _comment(self._purposes.get(name) or default or MISSING)


def _rows(query: str, *parameters: object) -> list[tuple]:
    with connection.cursor() as cursor:
        cursor.execute(query, parameters or None)
        return cursor.fetchall()


def _column(name: str, type: str, is_required: bool, is_identity: bool, default: str | None) -> str:
    words = [name, _plain(type), "NOT NULL" * is_required, default and f"DEFAULT {_plain(default)}"]
    return " ".join(filter(None, [*words, "GENERATED BY DEFAULT AS IDENTITY" * is_identity]))


def _of_django(model, index: str) -> str:
    """The purpose of an index that Django makes for a field."""
    if index.endswith("_like"):
        return "Django adds this to each indexed text column, for LIKE."
    for field in model._meta.fields if model else ():
        start = f"{model._meta.db_table}_{field.column}_"
        if field.unique and index == f"{start}key":
            return f"Keeps {field.column} unique, and finds a row by it."
        if field.is_relation and re.fullmatch(f"{start}[0-9a-f]{{8}}", index):
            return f"Finds the rows of one {field.name.replace('_', ' ')}, also when it is deleted."
    return ""


def _plain(sql: str) -> str:
    """Leave out the casts that PostgreSQL has added, and shorten the names of types."""
    sql = re.sub(r"'(-\d+)'::integer", r"\1", sql)
    sql = re.sub(r"(?<!owner_id)::(?:text|character varying|bpchar)(?:\[\])?", "", sql)
    return sql.replace("timestamp with time zone", "timestamptz").replace(
        "character varying", "varchar"
    )


def _wrapped(sql: str, indent: int = 0) -> str:
    options = {"break_long_words": False, "break_on_hyphens": False}
    if len(sql) < 96 - indent:
        return sql
    clauses = re.split(r" (?=WHERE |FOR EACH |EXECUTE |REFERENCING |ON \w+ \()", sql)
    further = " " * (indent + 4)
    lines = [line for clause in clauses for line in textwrap.wrap(clause, 92, **options)]
    return f"\n{further}".join(lines)


def _comment(text: str) -> str:
    return "".join(f"-- {line}\n" for line in textwrap.wrap(" ".join(text.split()), 97))


def purposes():
    return tomllib.loads((TREE / PURPOSES).read_text())
