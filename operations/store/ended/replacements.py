"""Reads the state of the calls to which a Celery call has handed its task id.

A task that calls ``replace()`` is stored as done. The last call of the replacement inherits the
task id. The calls that lead up to that last call have ``replaces_root`` in their ``canvas`` column.
A retry that has become another call, as after ``retry(throw=False)``, inherits the task id too.
"""

from operations.formats.celery_kinds import is_task
from operations.formats.choices import State
from operations.formats.stored_notes import AttemptNote
from operations.formats.task_ids import request_id_of
from operations.store.database import Row, array, fetch_all, fetch_one, persistently
from operations.store.ended.task_results import OF_TASK, ids_of
from operations.store.ending.chords import IN_CANVAS, OWES_BODY
from operations.store.running.task_payloads import LAST_NOTE
from operations.store.shared_sql import VISIBLE_COLUMNS
from sekali.tenants import IS_IN_REACH

_ENDINGS = f"""
SELECT id, seq, owner_id AS owner, scope, payload #>> '{{celery,id}}' AS task_id,
    ({LAST_NOTE.format(id="o.id")}) AS note
FROM operations_operation AS o WHERE id = ANY(%(ids)s::uuid[])
"""
#: Selects the call whose state stands for the whole replacement: the last call if it exists, else
#: an open call, else a call that has not succeeded. A call is ignored if a later call has the same
#: task id, which is stored as ``request_id``.
_CURRENT = f"""
WITH part AS (
    SELECT id, seq, state, canvas ->> 'part_of' AS chord, sum(version + 1) OVER () AS changes,
        request_id = %(request_id)s AND seq = max(seq) OVER () AS is_last,
        seq < max(seq) OVER (PARTITION BY request_id) AS is_superseded
    FROM operations_operation
    WHERE ({IN_CANVAS} AND canvas ? 'replaces_root' OR {OF_TASK})
      AND (seq > %(seq)s AND (owner_id IS NULL OR owner_id = %(owner)s)) IS TRUE
      AND {IS_IN_REACH}
)
SELECT {VISIBLE_COLUMNS}, CASE WHEN %(reads_returned)s THEN o.returned END AS returned,
    ARRAY(SELECT id FROM part WHERE state IN ('pending', 'running')) AS open_ids,
    is_last, changes::bigint, EXISTS (
    SELECT FROM operations_chord AS c
    WHERE c.canvas = %(canvas)s AND {OWES_BODY} AND c.id::text IN (SELECT chord FROM part)
) AS awaits_body
FROM (
    SELECT id, is_last, changes FROM part WHERE NOT is_superseded
    ORDER BY is_last DESC, state <> 'running', state <> 'pending', state = 'done', seq LIMIT 1
) AS chosen JOIN operations_operation AS o USING (id)
"""
_FOLLOWED = (
    *("state", "result", "returned", "error", "attempts", "wait", "waiting", "progress"),
    *("finished_at", "cancel_requested"),
)


def followed(row: Row) -> Row:
    """Return a call's columns, with the state and result of its successor, if any.

    ``version`` then grows with each change of the successor, and ``open_ids`` has the calls that
    are left to cancel. A replacement's result stays empty if the task has ``ignore_result``, or its
    attempt's note lacks ``shows_result``.
    """
    return all_followed([row])[0]


def all_followed(rows: list[Row]) -> list[Row]:
    """Like :func:`followed`, with one query for all the calls that have no successor."""
    if not (ids := [row["id"] for row in rows if _may_have_successor(row)]):
        return rows
    found = persistently(lambda: fetch_all(_ENDINGS, {"ids": array(ids)}, indexed=True))
    endings = {ending["id"]: ending for ending in found if ending["task_id"]}
    return [_follow(row, endings[row["id"]]) if row["id"] in endings else row for row in rows]


def _may_have_successor(row: Row) -> bool:
    is_retried = row["state"] == State.FAILED and (row["error"] or {}).get("code") == "retried"
    return is_task(row["kind"]) and (row["state"] == State.DONE or is_retried)


def _follow(row: Row, ending: Row) -> Row:
    task_id, note = ending["task_id"], AttemptNote.read(ending["note"])
    row, is_replaced = row | {"task_id": task_id}, note.state == "IGNORED"
    is_handed_over = note.state == "RETRY" and not note.next
    if not (is_replaced or is_handed_over or note.has_sent_retry):
        return row
    parameters = ending | ids_of(task_id, ending["scope"])
    parameters |= {"canvas": request_id_of(task_id), "reads_returned": "returned" in row}
    if (current := persistently(lambda: fetch_one(_CURRENT, parameters))) is None:
        return row
    row |= {"version": row["version"] + current["changes"], "open_ids": current["open_ids"]}
    if is_replaced and not note.shows_result:
        current["result"] = current["returned"] = None
    if current["is_last"] or current["state"] != State.DONE:
        return row | {name: current[name] for name in _FOLLOWED}
    return row | {"state": State.PENDING, "finished_at": None} if current["awaits_body"] else row
