"""Cancels calls that have not started by their deadline: pending → cancelled."""

import json
import uuid
from collections import Counter

from operations.observability import logs, process_counts
from operations.observability.metrics import UNCLAIMED
from operations.store.accepting import deployments
from operations.store.claiming.next_up import wake_on_commit
from operations.store.database import finds
from operations.store.ending import operation_errors
from operations.store.ending.cancellation import cancel_where
from operations.store.shared_sql import IS_EXPIRED

log = logs.get_logger(__name__)

BATCH = 2_000

_EXPIRED = f"""
SELECT id FROM operations_operation AS o
WHERE {IS_EXPIRED} AND finished_at IS NULL
  AND (%(id)s::uuid IS NULL AND {deployments.IS_OURS} OR id = %(id)s::uuid)
ORDER BY expires_at"""
#: ``FOR UPDATE SKIP LOCKED`` skips a call into which an open transaction has merged another call,
#: because the merge gives it a new deadline.
_OVERDUE = f"o.id = ANY(ARRAY({_EXPIRED} LIMIT {BATCH} FOR UPDATE SKIP LOCKED))"


def expire(id: uuid.UUID | None = None) -> int:
    """Cancel a batch of expired calls, and return how many were cancelled.

    With ``id``, cancel only that call, and only if it has expired.
    """
    if id is None and not finds(f"{_EXPIRED} LIMIT 1", {"id": None, **deployments.parameters()}):
        return 0
    error = json.dumps(operation_errors.of_expiry())
    rows = cancel_where(_OVERDUE, indexed=True, id=id, error=error, **deployments.parameters())
    wake_on_commit(row["resource"] for row in rows)
    for kind, count in Counter(row["kind"] for row in rows).items():
        log.info("operations_expired", extra={"kind": kind, "count": count})
        process_counts.add({(UNCLAIMED.name, kind, "expired"): count})
    return len(rows)
