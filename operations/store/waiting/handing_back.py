"""Hands delayed calls back to plain Celery at an operator's request: pending → cancelled.

A call that is due needs no such step, because a worker with ``make_durable()`` still runs it.
"""

import json
import uuid
from collections.abc import Sequence

from operations.store.accepting import deployments
from operations.store.claiming.next_up import wake_on_commit
from operations.store.database import Row, fetch_all, fetch_one
from operations.store.ending import announcements, cancellation, operation_errors
from operations.store.running.task_payloads import NOTE

_WAITS_FOR_ITS_TIME = f"""o.finished_at IS NULL AND o.state = 'pending' AND o.sent_at IS NULL
    AND o.not_before > statement_timestamp() AND NOT o.cancel_requested AND {deployments.IS_OURS}"""
#: An SQL condition: the call has steps or a parent, and so can't be handed to plain Celery. There
#: the call would repeat its finished steps, and could not wake the parent that waits for it.
_HAS_STEPS = """(
    o.parent_step IS NOT NULL OR EXISTS (SELECT FROM operations_step WHERE operation_id = o.id)
)"""

_FIND = f"""
SELECT id, kind, {_HAS_STEPS} AS has_steps,
    COALESCE(captured ?| %(middleware)s::text[], false) AS has_context
FROM operations_operation AS o
WHERE kind = ANY(%(kinds)s::text[]) AND {_WAITS_FOR_ITS_TIME} ORDER BY not_before, seq
"""


def find(kinds: Sequence[str], middleware: Sequence[str]) -> list[Row]:
    """Return the delayed calls of these tasks, the earliest first.

    :param middleware: ``has_context`` says whether one of these has captured a value for the call
    """
    deployments.refresh()
    parameters = {"kinds": list(kinds), "middleware": list(middleware)}
    return fetch_all(_FIND, parameters | deployments.parameters())


_READ = f"""
SELECT id, kind, payload, deployment, not_before, {NOTE}
FROM operations_operation AS o WHERE id = %(id)s
"""


def take(id: uuid.UUID) -> Row | None:
    """Cancel a delayed call, and return the values for its plain Celery message.

    Return None if the call is no longer delayed, or has steps. Otherwise publish the message in the
    same transaction. Celery is never told of the cancellation, since it would report the task as
    revoked.
    """
    error = operation_errors.of_refusal("handed_back", "Plain Celery runs it, under the same id.")
    ended = cancellation.cancel_where(
        "o.id = %(id)s",
        _WAITS_FOR_ITS_TIME,
        f"NOT {_HAS_STEPS}",
        id=id,
        error=json.dumps(error),
        deployments=deployments.parameters()["deployments"],
    )
    if not ended:
        return None
    announcements.take(id, "cancelled")
    wake_on_commit([ended[0]["resource"]])
    return fetch_one(_READ, {"id": id})
