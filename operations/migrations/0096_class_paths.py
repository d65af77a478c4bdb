"""Replaces the paths of Sekali's classes that have moved, wherever a stored value names one.

Only the places of a class are changed, so a user's text that has such a path stays as it is.
"""

import json
from importlib import import_module
from typing import Any

from django.db import migrations

from operations.definitions import step_secrets
from operations.errors import BadPayload
from sekali.migration import PostgresMigration

previous = import_module("operations.migrations.0095_one_kind_per_task")
IN_BATCH, batches = previous.IN_BATCH, previous.batches

#: What a job can return or pass on, and the errors that can leave a step. Each entry has a module,
#: its classes, and their earlier modules below ``operations``.
MOVES = [
    ("operations.calling.handles", "Handle Handles Progress", "handles python_api.handles"),
    ("operations.calling.schedules", "Schedule", "schedules"),
    ("operations.calling.broker.errors", "BrokerUnavailable", "broker.interface broker.errors"),
    ("operations.formats.choices", "State LetterState Outcome Category", "choices"),
    ("operations.formats.choices", "LinksSent RunAction BulkAction RunState ItemState", "choices"),
    ("operations.definitions.records", "UnknownClass UnknownField", "kinds.encoding kinds.records"),
    ("operations.definitions.registry", "UnknownOption", "kinds.registry"),
    ("operations.definitions.encoding", "TooLarge", "kinds.encoding"),
    ("operations.definitions.seals", "SecretGone", "kinds.seals"),
    ("sekali.database", "DatabaseUnavailable", "database"),
    ("operations.store.database", "RowLocked Aborted", "database"),
    ("operations.store.database.deadline", "NoResponse", "database.deadline"),
    ("operations.running.attempts.session", "SessionLost", "attempts.session"),
    ("operations.running.attempts.release", "WorkerLost", "attempts.release"),
    (
        "operations.running.attempts.lease_waits",
        "WaitsForHolder WaitsForServer",
        "attempts.lease_waits",
    ),
    (
        "operations.celery.caller.non_transactional",
        "NeedsCallersTransaction",
        "celery.caller.separate",
    ),
    ("operations.celery.calls.own_connection", "NoFreeConnection", "celery.tasks.own_connection"),
    (
        "operations.operators.dead_letters.skip_reasons",
        "CannotReplay",
        "dead_letters.obstacles dead_letters.skip_reasons",
    ),
    (
        "operations.operators.bulk_actions.interventions",
        "NotPossible",
        "dead_letters.interventions selection.interventions bulk_actions.interventions",
    ),
    (
        "operations.operators.bulk_actions.filter_fields",
        "InvalidFilter",
        "dead_letters.letter_filter selection.filter_fields bulk_actions.filter_fields",
    ),
    (
        "operations.operators.bulk_actions.runs",
        "KeyReused WrongState",
        "dead_letters.replay_runs selection.replay_runs selection.runs bulk_actions.runs",
    ),
]
PATHS = {
    f"operations.{earlier}:{name}": f"{module}:{name}"
    for module, names, modules in MOVES
    for name in names.split()
    for earlier in modules.split()
}
HANDLE = "operations.calling.handles:Handle"
#: The tags whose content begins with a class's path. A user's dictionary has no key with a ``$``.
TAGS = {"$object", "$namedtuple", "$defaultdict", "$enum"}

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
ENCRYPTED = f"""
SELECT id, result FROM operations_step WHERE {IN_BATCH} AND strpos(result, %(member)s) > 0
"""  # noqa: S608
REWRITE = "UPDATE operations_step SET result = %s WHERE id = %s AND result = %s"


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


def convert_encrypted(cursor: Any) -> None:
    """Convert the encrypted results of steps."""
    for batch in batches(cursor, "operations_step"):
        cursor.execute(ENCRYPTED, batch | {"member": f'"{step_secrets.ENCRYPTED}"'})
        for id, text in cursor.fetchall():
            if not step_secrets.is_encrypted(stored := json.loads(text)):
                continue
            try:
                data = step_secrets.decrypted(stored)
            except BadPayload:  # a worker with the same key can't read the result either
                continue
            before = json.dumps(data)
            convert_value(data)
            if (after := json.dumps(data)) != before:
                cursor.execute(REWRITE, [step_secrets.encrypted(after), id, text])


def replace_paths(apps: Any, schema_editor: Any) -> None:  # noqa: ARG001
    dotted = {old.replace(":", "."): new.replace(":", ".") for old, new in PATHS.items()}
    with schema_editor.connection.cursor() as cursor:
        for table, column, rows in COLUMNS:
            convert_column(cursor, table, column, rows, convert_value)
        convert_column(cursor, "operations_step", "result", "type = 'error'", convert_error)
        convert_encrypted(cursor)
        for batch in batches(cursor, "operations_attempt"):
            cursor.execute(TASK_ERRORS, batch | {"paths": json.dumps(dotted)})


class Migration(PostgresMigration):
    atomic = False
    dependencies = [("operations", "0095_one_kind_per_task")]

    operations = [migrations.RunPython(replace_paths, migrations.RunPython.noop)]
