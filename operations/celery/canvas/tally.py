"""The count of each chord in PostgreSQL.

A chord is ``counting`` until all its parts have ended. Then one process takes the turn for
``sending`` its body, or for ``failing`` it. A turn expires, in case that process dies. A ``failed``
chord goes on counting, since its parts may be replayed. It is closed as ``sent``, or as ``refused``
if its body cannot be called.

Every function may raise ``DatabaseUnavailable``.
"""

import json
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

from django.db import Error

from operations.celery.calls.addresses import deployment_of
from operations.celery.tasks import running, selection
from operations.celery.tasks.own_connection import Loan, briefly
from operations.database import DatabaseUnavailable, Row, fetch_all, persistently
from sekali.conf import conf

#: Seconds between two looks at whether a chord is still needed.
REVIEW = 600

#: These describe the chord ``c``.
IS_COMPLETE = "(c.succeeded = c.size + c.added) IS TRUE"
HAS_ENDED = "(c.ended >= c.size + c.added) IS TRUE"
IS_CLOSED = "c.state IN ('sent', 'refused')"
NEXT_REVIEW = f"statement_timestamp() + interval '{REVIEW} seconds'"

#: A success replaces a failure. Any other repetition changes nothing. After the last part, Celery
#: has some time to finish the chord, unless it will not hear of that part.
_REPORT = f"""
WITH part AS (
    INSERT INTO operations_chordpart AS p (chord, position, task_id, succeeded, result)
    SELECT %(id)s::uuid, %(position)s::int, %(task_id)s, %(succeeded)s, %(result)s::bytea
    WHERE NOT EXISTS (SELECT FROM operations_chord AS c WHERE id = %(id)s::uuid AND {IS_CLOSED})
    ON CONFLICT (chord, position, task_id) DO UPDATE
    SET succeeded = true, repaired = true, result = excluded.result
    WHERE excluded.succeeded AND NOT p.succeeded
    RETURNING succeeded, NOT repaired AS is_first
)
INSERT INTO operations_chord AS c
    (id, canvas, task, deployment, size, ended, succeeded, body, serializer, context, due_at)
SELECT %(id)s::uuid, %(canvas)s, %(task)s, %(deployment)s, %(size)s::int, is_first::int,
    succeeded::int, %(body)s::bytea, %(serializer)s, %(context)s::jsonb,
    CASE WHEN %(size)s::int = 1 THEN statement_timestamp() + make_interval(secs => %(grace)s)
         ELSE {NEXT_REVIEW} END
FROM part
ON CONFLICT (id) DO UPDATE
SET ended = c.ended + excluded.ended, succeeded = c.succeeded + excluded.succeeded,
    size = COALESCE(c.size, excluded.size), body = COALESCE(c.body, excluded.body),
    serializer = CASE WHEN c.body IS NULL THEN excluded.serializer ELSE c.serializer END,
    context = COALESCE(excluded.context, c.context), deployment = excluded.deployment,
    due_at = CASE
        WHEN c.state IN ('counting', 'failed')
         AND c.ended + excluded.ended >= COALESCE(c.size, excluded.size) + c.added
        THEN statement_timestamp() + excluded.ended * make_interval(secs => %(grace)s)
        ELSE c.due_at END
RETURNING (SELECT is_first FROM part), {IS_COMPLETE} AS is_complete
"""  # noqa: S608
_ADD = f"""
INSERT INTO operations_chord AS c (id, canvas, task, deployment, serializer, added, due_at)
VALUES (%(id)s, %(canvas)s, %(task)s, %(deployment)s, 'json', 1, {NEXT_REVIEW})
ON CONFLICT (id) DO UPDATE SET added = c.added + 1
"""  # noqa: S608
#: A chord without a row has no durable part, so nobody competes with Celery.
_TAKE = """
WITH taken AS (
    UPDATE operations_chord AS c
    SET state = {state}, due_at = statement_timestamp() + make_interval(secs => %(turn)s)
    WHERE id = %(id)s AND ({condition}) RETURNING id
)
SELECT WHERE EXISTS (SELECT FROM taken)
    OR NOT EXISTS (SELECT FROM operations_chord WHERE id = %(id)s)
"""
_TURN_HAS_EXPIRED = "state IN ('sending', 'failing') AND due_at <= statement_timestamp()"
_TAKE_SENDING = _TAKE.format(
    state="'sending'", condition=f"state IN ('counting', 'failed') OR {_TURN_HAS_EXPIRED}"
)
#: The second turn is the last, because an error callback may be what has ended the first.
_TAKE_FAILING = _TAKE.format(
    state="CASE state WHEN 'counting' THEN 'failing' ELSE 'failed' END",
    condition=f"NOT {IS_COMPLETE} AND (state = 'counting' OR {_TURN_HAS_EXPIRED})",
)
_FAILED = f"""
UPDATE operations_chord AS c SET state = 'failed',
    due_at = CASE WHEN {IS_COMPLETE} THEN statement_timestamp() ELSE {NEXT_REVIEW} END
WHERE id = %(id)s AND state = 'failing'
"""  # noqa: S608
_CLOSE = f"""
WITH parts AS (DELETE FROM operations_chordpart WHERE chord = %(id)s)
UPDATE operations_chord SET state = %(state)s, body = NULL, context = NULL, due_at = {NEXT_REVIEW}
WHERE id = %(id)s
"""  # noqa: S608


@dataclass
class Ending:
    """How one part has ended."""

    task_id: str
    position: int
    succeeded: bool
    result: bytes
    context: dict[str, Any] | None
    #: Only the last part of the header brings the body, since its copy says how many there are.
    body: bytes | None = None
    serializer: str = "json"


def report(mark: Row, task: Any, ending: Ending) -> Row | None:
    """Count a part. None if that has changed nothing, or else ``is_first`` and ``is_complete``."""
    parameters = _chord(mark, task) | vars(ending)
    parameters["context"] = ending.context and json.dumps(ending.context)
    parameters |= {"size": mark.get("size"), "grace": float(conf.SEKALI_LOST_MESSAGE_AGE)}
    return next(iter(_run(_REPORT, parameters, prepared=True)), None)


def add_part(mark: Row, task: Any) -> None:
    _run(_ADD, _chord(mark, task))


def take_sending(id: str) -> bool:
    return bool(_run(_TAKE_SENDING, {"id": id, "turn": conf.SEKALI_CLAIM_TTL}))


def take_failing(id: str) -> bool:
    """False also if all parts have succeeded, whatever Celery's count says."""
    return bool(_run(_TAKE_FAILING, {"id": id, "turn": conf.SEKALI_CLAIM_TTL}))


def note_failed(id: str) -> None:
    _run(_FAILED, {"id": id})


def close(id: str, state: str) -> None:
    """Delete the results. The row stays, so that a part which runs again is not counted."""
    _run(_CLOSE, {"id": id, "state": state})


def _chord(mark: Row, task: Any) -> Row:
    own = {"task": task.name, "deployment": deployment_of(selection.app_of(task))}
    return {"id": mark["id"], "canvas": mark["canvas"], **own}


def _run(sql: str, parameters: Row, *, prepared: bool = False) -> list[Row]:
    try:
        with Loan() if running.is_in_worker() else nullcontext(), briefly():
            return persistently(lambda: fetch_all(sql, parameters, prepared=prepared))
    except Error as error:  # such as a missing table, which must not fail a task either
        raise DatabaseUnavailable(str(error)) from error
