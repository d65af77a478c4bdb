"""Deferral: an operation waits, and no attempt is counted."""

import json
import uuid

from operations.choices import Category
from operations.database import Row, execute, fetch_all, fetch_one
from operations.errors import ClaimLost
from operations.kinds import registry
from operations.observability.signature import signature
from operations.states import expiry, operation_errors, rates
from operations.states.claimed_row import ClaimedRow
from operations.states.ending_types import Defer, Failure
from operations.states.messages import Envelope
from operations.states.next_up import wake_on_commit
from operations.states.rates import HELD
from operations.states.shared_sql import (
    AFTER_DELAY,
    BACKLOG,
    BLOCKED_BY_DEAD,
    CLAIM_IS_HELD,
    INSERT_DEAD_LETTERS,
    IS_EXPIRED,
    claim_parameters,
    failure_parameters,
)
from sekali.conf import conf

DEFER = f"""
UPDATE operations_operation
SET state = 'pending', claimed_by = '', version = version + 1, sent_at = NULL,
    attempts = attempts - 1,
    epoch = CASE WHEN %(began)s THEN epoch ELSE %(prior_epoch)s END,
    started_at = CASE WHEN %(began)s THEN started_at ELSE %(prior_started_at)s END,
    deferrals = deferrals + 1,
    deferred_since = COALESCE(deferred_since, statement_timestamp()),
    deferred_why = %(why)s,
    not_before = {AFTER_DELAY}, due_at = {AFTER_DELAY}
WHERE {CLAIM_IS_HELD}
"""


def defer(claim: ClaimedRow, ending: Defer) -> list[Envelope]:
    """Give a running operation back, to be tried again after a delay.

    If its handler had not begun, the epoch from before the claim comes back too: an operation
    that has never run can still be cancelled.

    :returns: messages to publish
    :raises ClaimLost: the claim is lost
    """
    deferred = execute(
        DEFER,
        {
            **claim_parameters(claim),
            "began": ending.began,
            "prior_epoch": claim.prior_epoch,
            "prior_started_at": claim.prior_started_at,
            "delay": float(ending.delay),
            "why": ending.why,
        },
        prepared=True,
    )
    if not deferred:
        raise ClaimLost(claim.id)
    return wake_on_commit([claim.resource])


#: It waits only briefly for the row, which a user's transaction may hold.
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
    """Let an operation wait in the table whose message came before it could be claimed.

    It waits for its resource, for a decision about a dead operation, or for a limit. None of these
    is a failure, and all may take long. So that time does not count for ``SEKALI_DEFER_LIMIT``.

    :returns: messages to publish; or None if it is not pending, or its time has not come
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


DEFER_UNKNOWN_KIND = """
WITH deferred AS (
    UPDATE operations_operation
    SET sent_at = NULL,
        due_at = statement_timestamp() + %(delay)s * interval '1 second',
        deferrals = deferrals + 1,
        deferred_since = COALESCE(
            deferred_since + GREATEST(interval '0', statement_timestamp() - sent_at),
            statement_timestamp()),
        deferred_why = 'A worker on its queue does not know its kind.'
    WHERE id = %(id)s AND kind IS NOT DISTINCT FROM %(kind)s
      AND state IS NOT DISTINCT FROM 'pending'
    RETURNING deferred_since < statement_timestamp() - %(limit)s * interval '1 second' AS too_long
)
SELECT (SELECT too_long FROM deferred) AS too_long
FROM operations_operation WHERE id = %(id)s AND kind IS NOT DISTINCT FROM %(kind)s
"""


def defer_unknown_kind(id: uuid.UUID, kind: str) -> bool | None:
    """Defer a pending operation whose message reached a worker that does not know its kind.

    The message is sent again after a delay, and may then reach a worker of another version.

    :returns: whether the operation has waited longer than ``SEKALI_DEFER_LIMIT``; or None if
        there is no operation with this id and kind
    """
    row = fetch_one(
        DEFER_UNKNOWN_KIND,
        {
            "id": id,
            "kind": kind,
            "delay": conf.SEKALI_PARK_DELAY,
            "limit": conf.SEKALI_DEFER_LIMIT,
        },
    )
    return None if row is None else bool(row["too_long"])


#: One operation that was deferred for too long, or without an ``id``, those of an unknown kind.
GIVE_UP = f"""
WITH freed AS (
    UPDATE operations_operation AS o
    SET state = 'dead', due_at = NULL, finished_at = statement_timestamp(),
        version = o.version + 1, error = %(error)s::jsonb, unique_key = NULL
    WHERE o.state IS NOT DISTINCT FROM 'pending' AND (
        o.id = %(id)s AND NOT {BLOCKED_BY_DEAD}
            AND o.deferred_since < statement_timestamp() - %(limit)s * interval '1 second'
        OR %(id)s IS NULL AND o.id = ANY(ARRAY(
            SELECT id FROM {BACKLOG} AS o WHERE kind = %(kind)s
              AND not_before < statement_timestamp() - %(limit)s * interval '1 second' LIMIT 5000
        ))
    )
    RETURNING o.id, o.kind, o.resource, o.seq, o.state, o.attempts, o.started_at,
        o.started_at AS last_processed_at
), letter AS (
    {INSERT_DEAD_LETTERS}
)
SELECT resource FROM freed
"""


def unknown_kind(kind: str) -> Failure:
    """Why an operation dies, whether a worker or the dispatchers have not known its kind."""
    cause = Category.UNROUTABLE, "UnknownKind", f"No worker knows the kind {kind!r}."
    return Failure(*cause, signature=signature(*cause, ""))


def expire_waiting(id: uuid.UUID, failure: Failure) -> list[Envelope]:
    """Make a dead letter of a pending operation that was deferred for too long.

    :returns: messages to publish
    """
    return wake_on_commit(row["resource"] for row in _give_up(failure, id=id))


def _give_up(failure: Failure, *, id: uuid.UUID | None = None, kind: str = "") -> list[Row]:
    parameters = {
        **failure_parameters(failure),
        "id": id,
        "kind": kind,
        "blockable_kinds": registry.blockable(),
        "limit": conf.SEKALI_DEFER_LIMIT,
        "error": json.dumps(operation_errors.of_failure(failure)),
    }
    return fetch_all(GIVE_UP, parameters, indexed=True)


#: A dispatcher that does not know a kind starts its clock, and any that knows it stops the clock.
MARK_UNKNOWN = f"""
WITH known AS (
    UPDATE operations_kindcontrol SET unknown_since = NULL
    WHERE unknown_since IS NOT NULL AND kind = ANY(%(known)s::text[])
)
INSERT INTO operations_kindcontrol AS control (kind, accepting, paused, unknown_since)
SELECT DISTINCT kind, true, false, statement_timestamp() FROM {BACKLOG} AS o
WHERE kind <> ALL(%(known)s::text[]) ORDER BY kind
ON CONFLICT (kind) DO UPDATE
SET unknown_since = COALESCE(control.unknown_since, excluded.unknown_since)
RETURNING kind, unknown_since < statement_timestamp() - %(limit)s * interval '1 second' AS too_long
"""


def expire_unknown_kinds() -> int:
    """Make dead letters of operations whose kind no dispatcher has known for the defer limit.

    Every dispatcher must call this several times within that limit. Returns how many.
    """
    known, expired = [kind.name for kind in registry.kinds()], 0
    parameters = {"known": known, "limit": conf.SEKALI_DEFER_LIMIT}
    for row in fetch_all(MARK_UNKNOWN, parameters, indexed=True):
        if row["too_long"]:
            expired += len(_give_up(unknown_kind(row["kind"]), kind=row["kind"]))
    return expired
