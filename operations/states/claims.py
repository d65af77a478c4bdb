"""Claims: pending → running, and what a worker may do as long as it holds the claim."""

import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from locks.cache.invalidation_records import repair_delay
from operations.database import Row, execute, fetch_one, read_committed
from operations.errors import ClaimLost, UnknownKind
from operations.kinds import registry
from operations.states import next_up, rates
from operations.states.claimed_row import ClaimedRow
from operations.states.shared_sql import (
    CLAIM_IS_ALIVE,
    CLAIM_IS_HELD,
    CLAIMED_COLUMNS,
    INVALIDATE,
    claim_parameters,
    with_parts,
)
from sekali.conf import conf

#: No index can hold a limit, or keep sharing and exclusive kinds apart. Such claims take turns.
#: Only claims take the lock of a resource, and each holds it for one statement.
IS_LIMITED = """
SELECT FROM operations_kindcontrol
WHERE kind = %(kind)s AND NOT paused AND (rate IS NOT NULL OR max_running IS NOT NULL)
"""
LOCK_RESOURCE = """
SELECT pg_advisory_xact_lock(hashtext('sekali.resource'), hashtext(resource))
FROM operations_operation WHERE id = %(id)s AND NULLIF(resource, '') IS NOT NULL
"""


def claim(
    id: uuid.UUID,
    kind: str,
    *,
    claimed_by: str,
    fifo: bool,
    durable: bool = True,
    sent_at: datetime | None = None,
    limited: bool = True,
) -> ClaimedRow | None:
    """Start an attempt at a pending operation, under a new epoch, if ``next_up.CLAIM`` allows.

    A claim that is not durable commits without waiting for the disk. The next commit that does wait
    stores it too, so the claim is stored before any effect in the database. If PostgreSQL crashes
    in between, the operation is pending again, and another claim may get **the same epoch**.
    Therefore each later statement also compares ``claimed_by``, which is never the same.

    An effect outside the database would not wait for that commit. So only an attempt that has none
    may do without ``durable``.

    :param claimed_by: names the process and this delivery, see :func:`claim_made`
    :param fifo: the kind keeps the order of its operations
    :param durable: wait until the claim is stored on disk
    :param sent_at: when the message was sent, if it says so
    :param limited: with False, the kind's rate and concurrency limits do not count
    :returns: None if the operation may not start now, is not pending, or is locked
    :raises IntegrityError: another operation took the resource at the same moment
    """
    known = None
    with suppress(UnknownKind):
        known = registry.get(kind)
    parameters = next_up.rule_parameters([id]) | {
        "id": id,
        "kind": kind,
        "claimed_by": claimed_by,
        "ttl": conf.SEKALI_CLAIM_TTL,
        "durable": durable,
        "sent_at": sent_at,
        "limited": limited,
        "on_failure": True if known and known.on_failure else None,
        "debounced": bool(known and known.debounce),
    }
    rated = known if limited and known and known.rate else None
    parameters |= rates.rate_parameters(rated)
    parameters["shares"] = kind in parameters["sharing_kinds"]
    if fifo and kind not in parameters["fifo_kinds"]:
        parameters["fifo_kinds"] = [*parameters["fifo_kinds"], kind]

    def try_claim(*, locked: bool, controlled: bool = False) -> Row | None:
        counted = controlled or rated is not None
        switches = {"locked": locked, "controlled": controlled, "counted": counted}
        sql = with_parts(next_up.CLAIM, start=counted)
        return fetch_one(sql, parameters | switches, prepared=True)

    row = None
    if not (parameters["can_share"] and known and known.resource):
        row = try_claim(locked=False)
    if row is None and (
        rated or parameters["can_share"] or execute(IS_LIMITED, {"kind": kind}, prepared=True)
    ):
        with read_committed():
            is_limited = execute(f"{IS_LIMITED} FOR NO KEY UPDATE", {"kind": kind}, prepared=True)
            execute(LOCK_RESOURCE, {"id": id}, prepared=True)
            row = try_claim(locked=True, controlled=limited and bool(is_limited))
    if row:
        del row["rate_key"]
    return None if row is None else ClaimedRow(id=id, kind=kind, claimed_by=claimed_by, **row)


#: ``FOR UPDATE`` is the only lock that conflicts with that of ``acceptance.JOIN_UNIQUE``.
RELEASE_UNIQUE_KEY = f"""
UPDATE operations_operation SET unique_key = NULL
WHERE id = (SELECT id FROM operations_operation WHERE {CLAIM_IS_HELD} FOR UPDATE SKIP LOCKED)
"""


def release_unique_key(claim: ClaimedRow) -> bool:
    """From now on the same ``unique`` value makes a new operation. Call it before the handler.

    :returns: False while a transaction that has joined this operation is open. The handler must
        not start yet, since it would not see what that transaction changes
    """
    return claim.unique_key is None or bool(
        execute(RELEASE_UNIQUE_KEY, claim_parameters(claim), prepared=True)
    )


FIND_CLAIM = f"""
SELECT {CLAIMED_COLUMNS}, o.epoch AS prior_epoch, o.started_at AS prior_started_at
FROM operations_operation AS o
WHERE o.id = %(id)s AND o.state = 'running' AND o.claimed_by = %(claimed_by)s
"""


def claim_made(id: uuid.UUID, kind: str, *, claimed_by: str) -> ClaimedRow | None:
    """Find the claim of this delivery, after its answer was lost with the connection."""
    row = fetch_one(FIND_CLAIM, {"id": id, "claimed_by": claimed_by})
    return None if row is None else ClaimedRow(id=id, kind=kind, claimed_by=claimed_by, **row)


#: Only if nothing has changed the operation since before the claim.
RESTORE = """
UPDATE operations_operation
SET state = 'running', epoch = nextval('operations_epoch'), attempts = %(attempts)s,
    claimed_by = %(claimed_by)s, started_at = %(started_at)s, version = version + 1,
    asleep = false, parked = false, waiting = NULL, unique_key = NULL,
    due_at = statement_timestamp() + %(ttl)s * interval '1 second'
WHERE id = %(id)s AND state = 'pending' AND attempts = %(attempts)s - 1
  AND epoch IS NOT DISTINCT FROM %(prior_epoch)s
RETURNING epoch
"""


def restore(claim: ClaimedRow) -> ClaimedRow | None:
    """Store a claim again that PostgreSQL has lost in a crash, since it was not durable.

    :returns: the claim with a new epoch; None if it was not lost in this way, or cannot be restored
    :raises IntegrityError: another operation has taken the resource
    """
    parameters = {
        "id": claim.id,
        "prior_epoch": claim.prior_epoch,
        "attempts": claim.attempts,
        "claimed_by": claim.claimed_by,
        "started_at": claim.started_at,
        "ttl": conf.SEKALI_CLAIM_TTL,
    }
    row = fetch_one(RESTORE, parameters)
    return None if row is None else replace(claim, epoch=row["epoch"])


IS_RUNNING = f"""
SELECT o.id FROM operations_operation AS o
WHERE o.id = %(id)s AND o.claimed_by = %(claimed_by)s AND o.state = 'running' AND {CLAIM_IS_ALIVE}
"""


def is_running(id: uuid.UUID, claimed_by: str) -> bool:
    """Whether this claim is held and has not expired."""
    return fetch_one(IS_RUNNING, {"id": id, "claimed_by": claimed_by}) is not None


FENCE = f"""
WITH freed AS (
    UPDATE operations_operation SET effects_began = true WHERE {CLAIM_IS_HELD} RETURNING id
), invalidation AS (
    {INVALIDATE}
)
SELECT id FROM freed
"""


def fence(claim: ClaimedRow, invalidated: Sequence[str] = (), *, commit: bool = False) -> None:  # noqa: ARG001
    """Make sure that the claim is still held; the last statement of a transaction.

    :param invalidated: keys of the cache to record as invalidated
    :param commit: deprecated and ignored; the enclosing ``atomic()`` commits
    :raises ClaimLost: the claim is lost, and the transaction must be rolled back
    """
    parameters = claim_parameters(claim)
    if invalidated:
        parameters |= {"invalidated": list(invalidated), "repair_delay": repair_delay()}
    if not execute(with_parts(FENCE, invalidation=bool(invalidated)), parameters, prepared=True):
        raise ClaimLost(claim.id)
