"""Replaces the paths of Sekali's classes that have moved, wherever a stored value names one.

Only the places of a class are changed, so a user's text that has such a path stays as it is.
Encrypted results have none: they exist since 0.14, and the last of these classes moved in 0.13.
"""

import json
from importlib import import_module
from typing import Any

from django.db import migrations

from sekali.migration import PostgresMigration

previous = import_module("operations.migrations.0095_one_kind_per_task")
IN_BATCH, batches = previous.IN_BATCH, previous.batches

#: What a job can return or pass on, and the errors that can leave a step: each class with its
#: module, and its earlier modules below ``operations``.
MOVES = {
    "operations.python_api.handles:Handle": ["handles"],
    "operations.python_api.handles:Handles": ["handles"],
    "operations.python_api.handles:Progress": ["handles"],
    "operations.broker.errors:BrokerUnavailable": ["broker.interface"],
    "sekali.database:DatabaseUnavailable": ["database"],
    "operations.celery.caller.non_transactional:NeedsCallersTransaction": [
        "celery.caller.separate"
    ],
    "operations.celery.calls.own_connection:NoFreeConnection": ["celery.tasks.own_connection"],
    "operations.dead_letters.skip_reasons:CannotReplay": ["dead_letters.obstacles"],
    "operations.bulk_actions.interventions:NotPossible": [
        "dead_letters.interventions",
        "selection.interventions",
    ],
    "operations.bulk_actions.filter_fields:InvalidFilter": [
        "dead_letters.letter_filter",
        "selection.filter_fields",
    ],
    **{
        f"operations.bulk_actions.runs:{name}": [
            "dead_letters.replay_runs",
            "selection.replay_runs",
            "selection.runs",
        ]
        for name in ("KeyReused", "WrongState")
    },
}
PATHS = {
    f"operations.{module}:{new.partition(':')[2]}": new
    for new, modules in MOVES.items()
    for module in modules
}
HANDLE = "operations.python_api.handles:Handle"
#: The tags whose content begins with a class's path. A user's dictionary has no key with a ``$``.
TAGS = {"$object", "$namedtuple", "$defaultdict"}

#: The columns with typed JSON, and the rows in which they have it. Those of a Celery call hold
#: whatever its serializer wrote.
NO_TASK = "NOT starts_with(kind, 'celery:')"
COLUMNS = [
    ("operations_step", "result", "type <> 'error'"),
    ("operations_signal", "value", "true"),
    ("operations_storedschedule", "validated", NO_TASK),
    ("operations_operation", "validated", NO_TASK),
    ("operations_operation", "returned", NO_TASK),
]
#: The errors of ``django.tasks``, whose paths have a dot in place of the colon.
TASK_ERRORS = f"""
UPDATE operations_attempt SET details = jsonb_set(details, '{{error,exception_class_path}}',
    %(paths)s::jsonb -> (details #>> '{{error,exception_class_path}}'))
WHERE {IN_BATCH} AND %(paths)s::jsonb ? (details #>> '{{error,exception_class_path}}')
"""  # noqa: S608


def convert_value(value: Any) -> None:
    if isinstance(value, dict):
        for tag in TAGS & value.keys():
            match value[tag]:
                case [str(path), *_] if path in PATHS:
                    value[tag][0] = PATHS[path]
        match value.get("$object"):
            case [path, {"id": id} as attributes] if path == HANDLE:
                # Up to 0.9, a handle had only ``id`` and ``_row``.
                attributes.setdefault("_sought", None)
                attributes.setdefault("_identity", id)
        value = list(value.values())
    for part in value if isinstance(value, list) else ():
        convert_value(part)


def convert_error(error: Any) -> None:
    """Convert an error that a step has raised, or an object among the attributes of that error."""
    if "classes" in error:
        error["classes"] = [PATHS.get(path, path) for path in error["classes"]]
    else:
        error["class"] = PATHS.get(error["class"], error["class"])
    convert_value([error.get("args"), *error["data"].values()])
    for attribute in error["objects"].values():
        convert_error(attribute)


def convert_column(cursor: Any, table: str, column: str, rows: str, convert: Any) -> None:
    select = f"""
    SELECT id, {column} FROM {table}
    WHERE {IN_BATCH} AND {rows} AND strpos({column}, '"operations.') > 0 AND {column} ~ %(paths)s
    """  # noqa: S608
    # Leave a value alone that a web process has replaced in the meantime.
    update = f"UPDATE {table} SET {column} = %s WHERE id = %s AND {column} = %s"  # noqa: S608
    for batch in batches(cursor, table):
        cursor.execute(select, batch | {"paths": "|".join([*PATHS, HANDLE])})
        for id, text in cursor.fetchall():
            convert(data := json.loads(text))
            if data != json.loads(text):
                new = json.dumps(data, ensure_ascii=text.isascii(), separators=(",", ":"))
                cursor.execute(update, [new, id, text])


def replace_paths(apps: Any, schema_editor: Any) -> None:  # noqa: ARG001
    dotted = {old.replace(":", "."): new.replace(":", ".") for old, new in PATHS.items()}
    with schema_editor.connection.cursor() as cursor:
        for table, column, rows in COLUMNS:
            convert_column(cursor, table, column, rows, convert_value)
        convert_column(cursor, "operations_step", "result", "type = 'error'", convert_error)
        for batch in batches(cursor, "operations_attempt"):
            cursor.execute(TASK_ERRORS, batch | {"paths": json.dumps(dotted)})


class Migration(PostgresMigration):
    atomic = False
    dependencies = [("operations", "0095_one_kind_per_task")]

    operations = [migrations.RunPython(replace_paths, migrations.RunPython.noop)]
