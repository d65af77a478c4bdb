"""Keeps debounced calls in order while they wait for a lease, so the newest arguments run last.

An edit that arrives while a call tries its lease becomes a second call, and waiting calls get a
lease in any order. So a claim leaves such a call a ``unique_key``, by which newer calls find it:

- ``<hash>q<id>`` is a derived key, which takes merges; see ``unique_values``.
- ``<hash>s<id>`` belongs to a call that may have started, and takes no merges.
"""

from locks.leases import marks
from operations.database import fetch_one
from operations.errors import ClaimLost
from operations.kinds import Kind
from operations.states.claimed_row import ClaimedRow
from operations.states.shared_sql import CLAIM_IS_HELD, claim_parameters
from operations.states.unique_values import IS_UNIQUE, stem_of

#: An older call that sleeps or waits for a retry holds up nobody, as without a lease. One whose
#: last attempt was lost or interrupted keeps its turn.
_TAKE_TURN = f"""
WITH turn AS (
    SELECT NOT EXISTS (
        SELECT FROM operations_operation AS older
        WHERE kind = %(kind)s AND unique_key BETWEEN %(low)s AND %(high)s AND {IS_UNIQUE}
          AND seq + 0 < (SELECT seq FROM operations_operation WHERE id = %(id)s)
          AND (state = 'running' OR waiting IS NULL AND (attempts = 0 OR (
              SELECT outcome IN ('lost', 'revoked') FROM operations_attempt
              WHERE operation_id = older.id ORDER BY epoch DESC LIMIT 1
          ))) IS TRUE
    ) AS has_come
)
UPDATE operations_operation SET unique_key = CASE WHEN has_come THEN %(started)s ELSE unique_key END
FROM turn WHERE {CLAIM_IS_HELD} RETURNING has_come
"""


def applies_to(kind: Kind) -> bool:
    if not kind.debounce or kind.fifo or kind.batch:
        return False
    leases_resource = bool(kind.resource) and kind.concurrency == 1
    return leases_resource or marks.waits(kind.task.function if kind.task else kind.handler)


def take_turn(claim: ClaimedRow) -> bool:
    """Return whether no older call must go first. If so, this call takes no more merges."""
    if claim.unique_key is None:
        return True
    stem = stem_of(claim.unique_key, claim.id)
    keys = {"low": f"{stem}p", "high": f"{stem}t", "started": f"{stem}s{claim.id.hex}"}
    row = fetch_one(_TAKE_TURN, claim_parameters(claim) | keys | {"kind": claim.kind})
    if row is None:
        raise ClaimLost(claim.id)
    return bool(row["has_come"])
