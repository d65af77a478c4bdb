"""Cancels what remains of a canvas.

A running task goes on, and then sends its links as always. So it gets the mark ``stopped``, and
each of its links is cancelled when a worker takes it.
"""

import uuid
from collections.abc import Callable
from typing import Any

from django.db import transaction

from operations.attempts.claim import Claim
from operations.celery.caller import results
from operations.celery.calls.message import operation_id_of, request_id_of
from operations.celery.canvas.places import IN_CANVAS
from operations.celery.tasks import running
from operations.database import fetch_all

BATCH = 500

#: The root may be a plain call, which has called the others.
_REMAINS = f"""
(({IN_CANVAS}) OR ({results.OF_TASK} AND canvas IS NULL))
AND (finished_at IS NULL AND canvas -> 'stopped' IS NULL) IS TRUE
"""
_STOP = f"""
UPDATE operations_operation
SET canvas = COALESCE(canvas, jsonb_build_object('id', %(canvas)s::text)) || '{{"stopped": true}}'
WHERE id = ANY(ARRAY(SELECT id FROM operations_operation WHERE {_REMAINS} LIMIT {BATCH}))
RETURNING id
"""  # noqa: S608
#: A replacement has the id of its parent.
_IS_STOPPED = f"""
SELECT id, canvas ? 'stopped' AS is_stopped FROM operations_operation WHERE {results.OF_TASK}
ORDER BY seq DESC LIMIT 2
"""  # noqa: S608


def stop_some(canvas: str, cancel: Callable[[list[uuid.UUID]], object]) -> int:
    """Pass the next unfinished calls to ``cancel``, and return how many those were."""
    root = {"id": operation_id_of(canvas), "request_id": request_id_of(canvas), "task_id": canvas}
    with transaction.atomic():
        ids = [row["id"] for row in fetch_all(_STOP, {"canvas": canvas, **root})]
        cancel(ids)
    return len(ids)


def follows_stopped(claim: Claim, request: dict[str, Any]) -> bool:
    """Links have a key. A call that a task's own code has made is not asked about."""
    is_link = claim.row.idempotency_key or request.get("chain") is not None
    if not (is_link and request.get("parent_id")):
        return False
    with running.own_connection():
        calls = results.about_task(_IS_STOPPED, request["parent_id"])
    return next((bool(call["is_stopped"]) for call in calls if call["id"] != claim.id), False)
