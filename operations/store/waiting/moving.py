"""Gives waiting Celery calls another queue, at an operator's request.

A moved call is marked as unsent, so the dispatcher publishes it to the new queue. The message in
the old queue stays there. It is harmless, like any second message of a call.
"""

import json
import uuid
from collections.abc import Sequence
from dataclasses import replace

from django.db import transaction
from django.db.models import Q

from operations.formats.celery_kinds import CELERY_PREFIX
from operations.formats.stored_call import StoredCall
from operations.formats.stored_notes import KEY, AttemptNote
from operations.models import Operation
from operations.store.accepting import deployments
from operations.store.controls.operation_conditions import selecting
from operations.store.database import Row, execute, fetch_all
from operations.store.running.task_payloads import NOTE


def find(queue: str) -> list[tuple[uuid.UUID, str]]:
    """Return the id and the ``kind`` of this deployment's waiting calls in a queue, oldest first.

    Scheduled calls and retries are included.
    """
    is_ours = Q(deployment=None) | Q(deployment__in=deployments.served())
    calls = Operation.objects.filter(selecting("pending", (), None, None, queue), is_ours)
    return [*calls.filter(kind__startswith=CELERY_PREFIX).order_by("seq").values_list("pk", "kind")]


#: Waiting for a lock could deadlock with a project's transaction that merges ``unique`` calls.
_LOCK = f"""
SELECT id, jsonb_build_object('celery', payload -> 'celery') AS payload, {NOTE}
FROM operations_operation AS o
WHERE id = ANY(%(ids)s::uuid[])
  AND (state = 'pending' AND COALESCE(queue, %(old)s) = %(old)s) IS TRUE
FOR NO KEY UPDATE SKIP LOCKED
"""
#: A sent call's ``due_at`` goes back to the time of sending, because it has waited since then.
_MOVE = f"""
WITH moved AS (
    SELECT * FROM jsonb_to_recordset(%(calls)s::jsonb)
        AS moved (id uuid, request jsonb, note text, details jsonb)
), retries AS (
    UPDATE operations_attempt AS a SET details = a.details || moved.details FROM moved
    WHERE a.operation_id = moved.id AND a.details ->> '{KEY}' = moved.note
)
UPDATE operations_operation AS o
SET queue = %(new)s, sent_at = NULL, unclaimed = NULL,
    due_at = CASE WHEN sent_at IS NULL THEN due_at ELSE GREATEST(sent_at, not_before) END,
    payload = jsonb_set(payload, '{{celery}}', (payload -> 'celery') || moved.request)
FROM moved WHERE o.id = moved.id
"""


@transaction.atomic
def move(ids: Sequence[uuid.UUID], old: str, new: str) -> int:
    """Move those of the calls that still wait in ``old`` and aren't locked, and return how many."""
    rows = fetch_all(_LOCK, {"ids": list(ids), "old": old}, indexed=True)
    calls = json.dumps([_changes(row, new) for row in rows])
    return execute(_MOVE, {"calls": calls, "new": new}, indexed=True)


def _changes(row: Row, queue: str) -> Row:
    """Return the changes to a call's request, and those to the note of its last retry."""

    def to_queue(call: StoredCall) -> Row:
        return call.changes_for(call.time_limits, queue)

    changes = {"id": str(row["id"]), "request": to_queue(StoredCall(row["payload"]))}
    if not (note := AttemptNote.read(row["note"])).next:
        return changes
    # A retry's message is made from the note.
    retry, details = StoredCall(note.next), dict[str, str]()
    replace(note, next=retry.with_request(retry.request | to_queue(retry)).payload).store_in(
        details
    )
    return changes | {"note": row["note"], "details": details}
