"""Cancels what remains of a canvas.

A running task goes on, and then sends its links as always. So it gets the mark ``stopped``, and
each of its links is cancelled when a worker takes it; see ``places.follows_stopped()``.
"""

import uuid
from collections.abc import Callable

from django.db import transaction

from operations.celery.caller import results
from operations.celery.calls.message import operation_id_of, request_id_of
from operations.celery.tasks.places import IN_CANVAS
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


def stop_some(canvas: str, cancel: Callable[[list[uuid.UUID]], object]) -> int:
    """Pass the next unfinished calls to ``cancel``, and return how many those were."""
    root = {"id": operation_id_of(canvas), "request_id": request_id_of(canvas), "task_id": canvas}
    with transaction.atomic():
        ids = [row["id"] for row in fetch_all(_STOP, {"canvas": canvas, **root})]
        cancel(ids)
    return len(ids)
