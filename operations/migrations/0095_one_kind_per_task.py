"""Moves all rows of ``celery:NAME@QUEUE`` to ``celery:NAME``, and the queue into the calls.

``DurableTask`` stored the calls for each further queue of a task under such a name. Large tables
are changed in batches that commit one by one, so an interrupted migration can run again.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from django.db import migrations, transaction

from sekali.migration import PostgresMigration

sum_up = import_module("operations.migrations.0093_rows_for_pauses").sum_up

#: The most rows that one statement reads from a large table.
BATCH = 10_000
IN_BATCH = "id BETWEEN %(first)s AND %(last)s"
PREFIX = "celery:"
HASHED = re.compile(r"~[0-9a-f]{12}$")

MAY_HAVE_QUEUE = "starts_with(kind, 'celery:') AND kind ~ '@|~[0-9a-f]{12}$'"
TASKS_OF_CALLS = f"""
SELECT DISTINCT kind, payload #>> '{{celery,task}}' FROM operations_operation
WHERE {IN_BATCH} AND {MAY_HAVE_QUEUE}
"""  # noqa: S608
OTHER_NAMES = f"""
SELECT * FROM (
    SELECT kind, payload #>> '{{celery,task}}' FROM operations_storedschedule
    UNION SELECT kind, NULL FROM operations_kindcontrol
    UNION SELECT kind, NULL FROM operations_ownerquota
    UNION SELECT labels[1], NULL FROM operations_ledgertotal
) AS names WHERE {MAY_HAVE_QUEUE}
"""  # noqa: S608

# A payload has the route of its call, unless a stored schedule has made it.
ROUTED = """CASE
    WHEN %(queue)s::text IS NOT NULL AND payload #> '{celery,delivery_info}' = '{}'
    THEN jsonb_set(payload #- '{celery,sekali,queue}', '{celery,delivery_info}',
        jsonb_build_object('exchange', '', 'routing_key', %(queue)s::text))
    ELSE payload END"""
# If a key exists under both names, the record with the old name stays as it is until it expires.
# The other one answers for both, and so must last as long.
IS_SAME_KEY = """other.key = own.key AND (other.owner_id = own.owner_id
    OR other.owner_id IS NULL AND own.owner_id IS NULL AND other.scope = own.scope)"""
#: The statements for the tables that grow with the number of calls. The calls come last, because a
#: second run finds the names there.
LARGE = {
    "operations_idempotencyrecord": f"""
        WITH extended AS (
            UPDATE operations_idempotencyrecord AS other SET expires_at = own.expires_at
            FROM operations_idempotencyrecord AS own
            WHERE own.{IN_BATCH} AND own.kind = %(old)s AND other.kind = %(new)s AND {IS_SAME_KEY}
              AND other.expires_at < own.expires_at
        )
        UPDATE operations_idempotencyrecord AS own SET kind = %(new)s
        WHERE {IN_BATCH} AND kind = %(old)s AND NOT EXISTS (
            SELECT FROM operations_idempotencyrecord AS other
            WHERE other.kind = %(new)s AND {IS_SAME_KEY})""",  # noqa: S608
    **{
        table: f"UPDATE {table} SET kind = %(new)s WHERE {IN_BATCH} AND kind = %(old)s"  # noqa: S608
        for table in ("operations_attempt", "operations_deadletter")
    },
    # Of two waiting calls with one ``unique`` value both run, and later calls merge into only one.
    "operations_operation": f"""
        UPDATE operations_operation AS own
        SET kind = %(new)s, payload = {ROUTED},
            queue = COALESCE(queue, %(queue)s, payload #>> '{{celery,delivery_info,routing_key}}'),
            unique_key = CASE WHEN NOT EXISTS (
                SELECT FROM operations_operation
                WHERE kind = %(new)s AND unique_key = own.unique_key
                  AND NOT state = ANY(ARRAY['done', 'failed', 'dead', 'cancelled'])
            ) THEN unique_key END
        WHERE {IN_BATCH} AND kind = %(old)s""",  # noqa: S608
}
SMALL = [
    f"UPDATE operations_storedschedule SET kind = %(new)s, payload = {ROUTED} WHERE kind = %(old)s",  # noqa: S608
    "UPDATE operations_unreportedsuccess SET kind = %(new)s WHERE kind = %(old)s",
    "UPDATE operations_lettergroupchange SET kind = %(new)s WHERE kind = %(old)s",
    *(
        f"""UPDATE operations_lettergroup SET {column} = ARRAY(
            SELECT DISTINCT unnest(array_replace({column}::text[], %(old)s, %(new)s)) ORDER BY 1)
        WHERE %(old)s = ANY({column})"""  # noqa: S608
        for column in ("kinds", "muted_kinds")
    ),
    """WITH old AS (DELETE FROM operations_ledgertotal WHERE labels[1] = %(old)s RETURNING *)
    INSERT INTO operations_ledgertotal AS total (name, labels, value)
    SELECT name, %(new)s::text || labels[2:], value FROM old
    ON CONFLICT (name, labels) DO UPDATE SET value = total.value + excluded.value""",
    """WITH old AS (DELETE FROM operations_attempttotal WHERE kind = %(old)s RETURNING *)
    INSERT INTO operations_attempttotal AS total
        (span, at, kind, attempts, done, errors, waited, ran, run_times)
    SELECT span, at, %(new)s, attempts, done, errors, waited, ran, run_times FROM old
    ON CONFLICT (span, at, kind) DO UPDATE SET
        attempts = total.attempts + excluded.attempts, done = total.done + excluded.done,
        errors = total.errors + excluded.errors, waited = total.waited + excluded.waited,
        ran = total.ran + excluded.ran,
        run_times = (
            SELECT jsonb_object_agg(key, number) FROM (
                SELECT key, sum(value::bigint) AS number
                FROM unnest(ARRAY[total.run_times, excluded.run_times]) AS buckets,
                    jsonb_each_text(buckets)
                GROUP BY key
            ) AS sums)""",
    """WITH old AS (DELETE FROM operations_ownerquota WHERE kind = %(old)s RETURNING *)
    INSERT INTO operations_ownerquota AS quota
        (owner_id, kind, most_open, most_a_day, counted_since, counted)
    SELECT owner_id, %(new)s, most_open, most_a_day, counted_since, counted FROM old
    ON CONFLICT (owner_id, kind) DO UPDATE SET
        most_open = LEAST(quota.most_open, excluded.most_open),
        most_a_day = LEAST(quota.most_a_day, excluded.most_a_day),
        counted = quota.counted + excluded.counted""",
    """WITH old AS (DELETE FROM operations_throttledkey WHERE kind = %(old)s RETURNING *)
    INSERT INTO operations_throttledkey (kind, key, due_at) SELECT %(new)s, key, due_at FROM old
    ON CONFLICT DO NOTHING""",
    # The starts of a rate are counted by their numbers, which must follow ``until`` without a gap.
    """UPDATE operations_ratestart AS start SET kind = %(new)s, number = numbered.number FROM (
        SELECT id, row_number() OVER (PARTITION BY key ORDER BY until, id) AS number
        FROM operations_ratestart WHERE kind IN (%(old)s, %(new)s)
    ) AS numbered WHERE start.id = numbered.id""",
    "UPDATE operations_ratestart SET taker = %(new)s WHERE taker = %(old)s",
    # A task that still waits for a shared rate takes a new turn.
    "DELETE FROM operations_rateturn WHERE taker = %(old)s",
]


def batches(cursor: Any, table: str) -> Iterator[dict[str, Any]]:
    """Yield the parameters of ``IN_BATCH`` for each part of the table."""
    after, parameters = "true", []
    while True:
        query = f"SELECT id FROM {table} WHERE {after} ORDER BY id LIMIT {BATCH}"  # noqa: S608
        cursor.execute(query, parameters)
        if ids := cursor.fetchall():
            yield {"first": ids[0][0], "last": ids[-1][0]}
        if len(ids) < BATCH:
            return
        after, parameters = "id > %s", ids[-1]


def printable(name: str) -> str:
    return re.sub(r"[^!-~]", "_", name)[:87]


def kind_of(task: str) -> str:
    if re.fullmatch(r"[!-~]{1,100}", name := PREFIX + task):
        return name
    return f"{printable(name)}~{hashlib.sha256(name.encode()).hexdigest()[:12]}"


def split(kind: str, tasks: set[str]) -> tuple[str, str | None] | None:
    """Return the new name and the queue, or None if this is not the name of a further queue.

    :param tasks: the task names in the payloads of this ``kind``. Only they tell a task with an
        ``@`` in its own name apart, and only they have the whole of a name that was hashed
    """
    if kind in map(kind_of, tasks):
        return None
    is_hashed = bool(HASHED.search(kind))
    for task in sorted(tasks):
        start = f"{PREFIX}{task}@"
        if kind.startswith(printable(start) if is_hashed else start):
            return kind_of(task), None if is_hashed else kind.removeprefix(start)
    name, _, queue = kind.rpartition("@")
    return None if is_hashed else (name, queue)


def find_names(cursor: Any) -> list[dict[str, Any]]:
    cursor.execute(OTHER_NAMES)
    found = set(cursor.fetchall())
    for batch in batches(cursor, "operations_operation"):
        cursor.execute(TASKS_OF_CALLS, batch)
        found.update(cursor.fetchall())
    tasks = defaultdict(set)
    for kind, task in found:
        tasks[kind].update([task] if task else [])
    return [
        {"old": kind, "new": parts[0], "queue": parts[1]}
        for kind in sorted(tasks)
        if (parts := split(kind, tasks[kind]))
    ]


def rename_in_pause(pause: Any, old: str, new: str) -> None:
    if pause.key.startswith("queue "):  # the queue's own control holds a task's calls there
        pause.holds = [name for name in pause.holds if name != old]
    pause.holds = sorted({new if name == old else name for name in pause.holds})
    pause.slows = sorted({new if name == old else name for name in pause.slows} - {*pause.holds})
    spellings = (old, old.removeprefix(PREFIX))
    patterns = [
        new.removeprefix(PREFIX) if pattern in spellings else pattern
        for pattern in pause.patterns
        if pattern not in (f"except {old}", f"except at first {old}")
    ]
    pause.patterns = list(dict.fromkeys(patterns))


def merge_controls(apps: Any, alias: str, old: str, new: str) -> None:
    """Give the task the pauses of both names, and the lower of each limit."""
    controls = apps.get_model("operations", "KindControl").objects.using(alias).select_for_update()
    if (gone := controls.filter(kind=old).first()) is None:
        return
    pauses = list(apps.get_model("operations", "Pause").objects.using(alias))
    for pause in pauses:
        rename_in_pause(pause, old, new)
        pause.save()
    kept, _ = controls.get_or_create(kind=new)
    both = kept, gone
    usual = (each.usual_rate if each.resumed_at else each.rate for each in both)
    kept.rate = kept.usual_rate = min(filter(None, usual), default=None)
    kept.max_running = min(filter(None, (each.max_running for each in both)), default=None)
    kept.accepting = kept.accepting and gone.accepting
    kept.resumed_at = kept.resumed_at or gone.resumed_at
    sum_up(kept, pauses)
    kept.save()
    gone.delete()


def rename(apps: Any, schema_editor: Any) -> None:
    alias = schema_editor.connection.alias
    with schema_editor.connection.cursor() as cursor:
        if not (names := find_names(cursor)):
            return
        for name in names:
            with transaction.atomic(alias):
                cursor.execute("SELECT pg_advisory_xact_lock(hashtext('sekali.pauses'))")
                merge_controls(apps, alias, name["old"], name["new"])
                for statement in SMALL:
                    cursor.execute(statement, name)
        for table, statement in LARGE.items():
            for batch in batches(cursor, table):
                for name in names:
                    cursor.execute(statement, batch | name)


class Migration(PostgresMigration):
    atomic = False
    dependencies = [("operations", "0094_codes_for_sentences")]

    operations = [migrations.RunPython(rename, migrations.RunPython.noop)]
