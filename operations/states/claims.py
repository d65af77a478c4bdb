"""Claims: pending → running, and what a worker may do as long as it holds the claim."""

import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from locks.cache.invalidation_records import insert_statement, repair_delay
from operations.database import Row, execute, fetch_one, read_committed
from operations.errors import ClaimLost, UnknownKind
from operations.kinds import registry
from operations.states import next_up, rates
from operations.states.bookmarks import FIRST_SLOT, SLOTS
from operations.states.claimed_row import ClaimedRow
from operations.states.next_up import ADMITTED, KIND_HAS_ROOM
from operations.states.rates import RATES_HAVE_ROOM, RECORD_START
from operations.states.shared_sql import (
    CLAIM_IS_ALIVE,
    CLAIM_IS_HELD,
    HAS_LIMITS,
    IS_EXPIRED,
    claim_parameters,
)
from sekali.conf import conf

#: What the worker does not know already.
_CLAIMED_COLUMNS = """
    o.owner_id, o.payload, o.payload_revision, o.resource, o.epoch, o.attempts, o.losses, o.bugs,
    o.effects_began, o.deferred_since, o.precondition, o.request_id, o.traceparent,
    o.sent_at AS queued_at, o.started_at, o.created_at, o.validated, o.scope, o.priority,
    o.cancel_requested, o.retry_base, o.parent_step, o.captured, o.unique_key,
    (SELECT key FROM operations_idempotencyrecord WHERE operation_id = o.id) AS idempotency_key
"""

#: The epoch is the fencing token: every later statement of the worker names it, and ``claimed_by``.
#:
#: The unique index on (resource, slot) of running rows settles simultaneous claims. A trigger
#: adds ``FIRST_SLOT`` to the slot.
#:
#: Time in the queue is not deferred time, so ``deferred_since`` moves forward by it. The first
#: second does count, so that deferrals without a delay reach the limit too.
#:
#: ``set_config`` lasts for this transaction, which is this statement. Without ``durable`` the claim
#: does not wait for the disk, see :func:`claim`.
#:
#: A debounced operation gives up its unique key at once, since the claim reads its arguments.
#:
#: The id is named twice, or on a young table the planner would start from all open operations.
#: ``IS NOT DISTINCT FROM``: see ``CLAIM_IS_HELD``.
CLAIM = f"""
UPDATE operations_operation AS o
SET state = 'running',
    epoch = nextval('operations_epoch'),
    attempts = o.attempts + 1,
    claimed_by = %(claimed_by)s,
    started_at = statement_timestamp(),
    due_at = statement_timestamp() + %(ttl)s * interval '1 second',
    sent_at = LEAST(o.sent_at, %(sent_at)s::timestamptz),
    deferred_since = o.deferred_since
        + GREATEST(interval '0', statement_timestamp() - o.not_before - interval '1 second'),
    slot = CASE WHEN %(shares)s THEN (
        SELECT min(free) FROM (
            SELECT count(*), array_agg(mod(slot, {SLOTS})) AS slots FROM operations_operation
            WHERE resource = o.resource AND resource <> '' AND state = 'running'
              AND slot >= {FIRST_SLOT}
        ) AS taken, generate_series(0, count) AS free WHERE (free = ANY(slots)) IS NOT TRUE
    ) ELSE 0 END,
    asleep = false, parked = false, waiting = NULL, throttled = NULL,
    unique_key = CASE WHEN NOT %(debounced)s THEN o.unique_key END,
    on_failure = CASE WHEN NOT o.on_failure THEN false ELSE %(on_failure)s::boolean END,
    version = o.version + 1
FROM (
    SELECT id, epoch, started_at, set_config('synchronous_commit',
        CASE WHEN %(durable)s THEN current_setting('synchronous_commit') ELSE 'off' END, true)
    FROM operations_operation
    WHERE id = %(id)s AND state IS NOT DISTINCT FROM 'pending' FOR NO KEY UPDATE SKIP LOCKED
) AS prior
WHERE o.id = %(id)s AND o.id = prior.id AND o.state IS NOT DISTINCT FROM 'pending'
  AND o.kind IS NOT DISTINCT FROM %(kind)s
  AND o.not_before <= statement_timestamp()
  AND {IS_EXPIRED} IS NOT TRUE
  AND {KIND_HAS_ROOM} AND {RATES_HAVE_ROOM}
  AND (o.resource = '' OR ((%(locked)s OR NOT %(can_share)s) AND o.id IN ({ADMITTED})))
RETURNING {_CLAIMED_COLUMNS}, prior.epoch AS prior_epoch, prior.started_at AS prior_started_at
"""
COUNTED_CLAIM = f"""
WITH claimed AS ({CLAIM}, o.rate_key), start AS ({RECORD_START}) SELECT * FROM claimed
"""

#: No index can hold a limit, or keep sharing and exclusive kinds apart. Such claims take turns.
#: Only claims take the lock of a resource, and each holds it for one statement.
IS_LIMITED = f"""
SELECT FROM operations_kindcontrol
WHERE kind = %(kind)s AND NOT paused AND {HAS_LIMITS}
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
    """Start an attempt at a pending operation, under a new epoch.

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
        return fetch_one(COUNTED_CLAIM if counted else CLAIM, parameters | switches, prepared=True)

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
        row.pop("rate_key", None)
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
SELECT {_CLAIMED_COLUMNS}, o.epoch AS prior_epoch, o.started_at AS prior_started_at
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


_HELD = f"""
WITH held AS (
    UPDATE operations_operation SET effects_began = true WHERE {CLAIM_IS_HELD} RETURNING id
)"""

FENCE = f"""{_HELD}
SELECT id FROM held
"""

FENCE_AND_INVALIDATE = f"""{_HELD}, invalidation AS (
    {insert_statement("%(invalidated)s", "%(repair_delay)s", "held")}
)
SELECT id FROM held
"""


def fence(claim: ClaimedRow, invalidated: Sequence[str] = (), *, commit: bool = False) -> None:  # noqa: ARG001
    """Make sure that the claim is still held; the last statement of a transaction.

    :param invalidated: keys of the cache to record as invalidated
    :param commit: deprecated and ignored; the enclosing ``atomic()`` commits
    :raises ClaimLost: the claim is lost, and the transaction must be rolled back
    """
    parameters = claim_parameters(claim)
    statement = FENCE
    if invalidated:
        statement = FENCE_AND_INVALIDATE
        parameters |= {"invalidated": list(invalidated), "repair_delay": repair_delay()}
    if not execute(statement, parameters, prepared=True):
        raise ClaimLost(claim.id)
