"""Defers calls: a deferred call waits and is tried later, without counting an attempt."""

import json
import uuid

from django.db import transaction

from operations.definitions import registry
from operations.errors import ClaimLost
from operations.store.claiming import rates
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.claiming.next_up import wake_on_commit
from operations.store.claiming.rates import HELD
from operations.store.database import execute, fetch_all, fetch_one
from operations.store.ending import stored_wait
from operations.store.ending.ending_types import Defer
from operations.store.shared_sql import (
    AFTER_DELAY,
    CLAIM_IS_HELD,
    INSERT_ATTEMPTS,
    IS_EXPIRED,
    batch_parameters,
    claim_parameters,
    for_a_batch,
    interruption_parameters,
    start_at,
)
from operations.store.waiting import expiry
from operations.store.waiting.messages import Envelope

#: A value for ``deferred_since`` that keeps the coming wait from counting as deferred time. The
#: extra second offsets the next claim, which counts up to a second of the wait for a worker.
_WITHOUT_THIS_WAIT = f"""{AFTER_DELAY} + interval '1 second'
    - GREATEST(interval '0', started_at - deferred_since)"""
_EPOCH = "CASE WHEN %(began)s THEN epoch ELSE %(prior_epoch)s::bigint END"

DEFER = f"""
UPDATE operations_operation
SET state = 'pending', claimed_by = '', version = version + 1, sent_at = NULL,
    attempts = attempts - 1,
    epoch = {_EPOCH},
    started_at = CASE WHEN %(began)s THEN started_at ELSE %(prior_started_at)s END,
    deferrals = deferrals + 1,
    deferred_since = CASE WHEN %(is_limited)s THEN COALESCE(deferred_since, statement_timestamp())
        ELSE {_WITHOUT_THIS_WAIT} END,
    deferred_why = %(why)s,
    deferred_for = {stored_wait.new_value("%(prior_epoch)s::bigint", _EPOCH)},
    {start_at(AFTER_DELAY)}, due_at = {AFTER_DELAY}
WHERE {CLAIM_IS_HELD}
"""
_DEFER_BATCH = for_a_batch(DEFER, prior_epoch="bigint", prior_started_at="timestamptz")
_RECORD_INTERRUPTION = f"""
WITH freed AS (
    SELECT id, epoch, kind, claimed_by AS worker, sent_at AS queued_at, not_before AS ready_at,
        started_at, 'pending' AS state
    FROM operations_operation WHERE {CLAIM_IS_HELD} FOR NO KEY UPDATE
)
{INSERT_ATTEMPTS}
"""
#: The key of ``Defer.undone_by`` in an attempt's details.
UNDONE_BY = "undone_by"
#: The values of that key.
DEADLOCK, LOST_LEASE = "deadlock", "lost lease"
_UNDONE = f"""
SELECT details ->> '{UNDONE_BY}' AS cause FROM operations_attempt
WHERE operation_id = %(id)s AND outcome = 'revoked' AND details ? '{UNDONE_BY}'
  AND finished_at > GREATEST('-infinity',
    (SELECT max(finished_at) FROM operations_step WHERE operation_id = %(id)s),
    (SELECT max(created_at) FROM operations_deadletter WHERE operation_id = %(id)s))
"""


def undone_by(id: uuid.UUID) -> list[str]:
    """Return the cause of each undone attempt since the call's last step or dead letter."""
    return [row["cause"] for row in fetch_all(_UNDONE, {"id": id})]


def defer(claim: ClaimedRow, ending: Defer) -> list[Envelope]:
    """Make a running call pending again, to be tried after a delay.

    If the handler had not begun, the epoch from before the claim is restored, so that a call that
    has never run can still be cancelled.

    :returns: messages to publish
    :raises ClaimLost: the claim is lost
    """
    if not ending.is_interruption:
        return _defer(claim, ending)
    attempt = interruption_parameters(ending.why, delay=float(ending.delay))
    if ending.undone_by:
        attempt["details"] = json.dumps({UNDONE_BY: ending.undone_by})
    with transaction.atomic():
        execute(_RECORD_INTERRUPTION, claim_parameters(claim) | attempt)
        return _defer(claim, ending)


def _defer(claim: ClaimedRow, ending: Defer) -> list[Envelope]:
    shared = {"began": ending.began, "delay": float(ending.delay), "why": ending.why}
    shared |= {"is_limited": ending.is_limited, **ending.wait._asdict()}
    if claim.others:
        own = batch_parameters(
            claim,
            prior_epoch=(item.prior_epoch for item in claim.items),
            prior_started_at=(item.prior_started_at for item in claim.items),
        )
        deferred = execute(_DEFER_BATCH, shared | own)
    else:
        own = {"prior_epoch": claim.prior_epoch, "prior_started_at": claim.prior_started_at}
        deferred = execute(DEFER, claim_parameters(claim) | shared | own, prepared=True)
    if not deferred:
        raise ClaimLost(claim.id)
    return wake_on_commit([claim.resource])


#: Marks a call as unsent, and as ``parked`` if it waits for its resource. The statement waits only
#: 100 ms for the row, which a transaction of the project may have locked.
PARK = f"""
UPDATE operations_operation AS o
SET sent_at = NULL, asleep = false, due_at = statement_timestamp(), deferred_since = NULL,
    parked = o.resource <> '' AND o.kind <> ALL(ARRAY(SELECT kind FROM {HELD}))
WHERE o.id = %(id)s AND o.kind IS NOT DISTINCT FROM %(kind)s
  AND o.state IS NOT DISTINCT FROM 'pending' AND o.not_before <= statement_timestamp()
  AND (SELECT set_config('lock_timeout', '100ms', true)) IS NOT NULL
RETURNING o.resource, {IS_EXPIRED} AS is_expired
"""


def set_aside(id: uuid.UUID, kind: str) -> list[Envelope] | None:
    """Let a call wait in the table, because its message came before it could be claimed.

    The call waits for its resource, for a decision about a dead call, or for a limit. None of these
    is a failure, and all may take long. So that time does not count for ``SEKALI_DEFER_LIMIT``.

    :returns: messages to publish; or None if the call is not pending, or its time has not come
    """
    known = registry.find(kind)
    parameters = {"id": id, "kind": kind, **rates.held_parameters([known] if known else [])}
    row = fetch_one(PARK, parameters, prepared=True)
    if row is None:
        return None
    if row["is_expired"]:
        expiry.expire(id)
    elif known:
        rates.throttle(known, [id])
    return wake_on_commit([row["resource"]])
