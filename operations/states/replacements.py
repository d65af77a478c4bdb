"""Reads the state of the calls that have replaced a Celery call, without changing anything.

A task that calls ``replace()`` is stored as done. The last call of the replacement inherits the
task id. The calls that lead up to that last call have ``replaces_root`` in their ``canvas`` column.
"""

from operations.choices import State
from operations.database import Row, fetch_one, persistently
from operations.states.chords import IN_CANVAS, OWES_BODY
from operations.states.shared_sql import VISIBLE_COLUMNS
from operations.states.task_payloads import LAST_NOTE
from operations.states.task_results import OF_TASK, ids_of
from sekali.celery_kinds import is_task
from sekali.stored_notes import AttemptNote
from sekali.task_ids import request_id_of

_ENDING = f"""
SELECT seq, owner_id AS owner, payload #>> '{{celery,id}}' AS task_id,
    ({LAST_NOTE.format(id="o.id")}) AS note
FROM operations_operation AS o WHERE id = %(id)s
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
)
SELECT {VISIBLE_COLUMNS}, is_last, changes::bigint, EXISTS (
    SELECT FROM operations_chord AS c
    WHERE c.canvas = %(canvas)s AND {OWES_BODY} AND c.id::text IN (SELECT chord FROM part)
) AS awaits_body
FROM (
    SELECT id, is_last, changes FROM part WHERE NOT is_superseded
    ORDER BY is_last DESC, state <> 'running', state <> 'pending', state = 'done', seq LIMIT 1
) AS chosen JOIN operations_operation AS o USING (id)
"""
_FOLLOWED = ("state", "result", "error", "attempts", "wait", "waiting", "progress", "finished_at")


def followed(row: Row) -> Row:
    """Return a call's visible columns, with the state and result of its replacement, if any.

    ``version`` then grows with each change of the replacement. The result stays empty if the task
    has ``ignore_result``, or ran on a release that showed clients no such result.
    """
    if row["state"] != State.DONE or row["result"] is not None or not is_task(row["kind"]):
        return row
    ending = persistently(lambda: fetch_one(_ENDING, {"id": row["id"]}, prepared=True))
    if ending is None or not (task_id := ending["task_id"]):
        return row
    row = row | {"task_id": task_id}
    note = AttemptNote.read(ending["note"])
    if note.state != "IGNORED":
        return row
    parameters = ending | ids_of(task_id) | {"canvas": request_id_of(task_id)}
    if (current := persistently(lambda: fetch_one(_CURRENT, parameters))) is None:
        return row
    row["version"] += current["changes"]
    if not note.shows_result:
        current["result"] = None
    if current["is_last"] or current["state"] != State.DONE:
        return row | {name: current[name] for name in _FOLLOWED}
    return row | {"state": State.PENDING, "finished_at": None} if current["awaits_body"] else row
