"""Claims calls (pending → running), and checks that a worker still holds its claim.

A *claim* is one worker's right to run a call. Each claim gets a new, higher number, its *epoch*.
"""

import uuid
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from django.db import IntegrityError
from psycopg.errors import UniqueViolation

from operations.definitions import registry
from operations.errors import ClaimLost
from operations.store.accepting import debounced_order, deployments
from operations.store.accepting.unique_values import derived_key, is_derived
from operations.store.claiming import map_calls, next_up, rates
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.database import (
    Pipelined,
    Row,
    Runner,
    array,
    execute,
    fetch_all,
    fetch_one,
    read_committed,
    run_prepared,
)
from operations.store.database.prepared import Statement
from operations.store.database.stale_reads import ON_WRITABLE_SERVER
from operations.store.shared_sql import (
    CLAIM_IS_ALIVE,
    CLAIM_IS_HELD,
    CLAIMED_COLUMNS,
    INVALIDATE,
    RUNNING,
    claim_parameters,
    invalidation_parameters,
)
from sekali.conf import conf

#: Two rules need locks, because no unique index can enforce them: an operator's limits, and keeping
#: calls that share a resource apart from calls that need it alone. Such claims lock the row that
#: ``IS_LIMITED`` finds, and run ``LOCK_RESOURCE``. Only claims take the lock of a resource, and
#: each holds it for one statement.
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
    """Start an attempt at a pending call, under a new epoch, if ``next_up.CLAIM`` allows.

    A claim that is not durable commits without waiting for the disk. The next commit that does wait
    flushes the claim too, so the claim is stored before any effect in the database. If PostgreSQL
    crashes in between, the call is pending again, and another claim may get **the same epoch**.
    Therefore each later statement also compares ``claimed_by``, which is never the same.

    An effect outside the database would not wait for that commit. So only an attempt without such
    effects may do without ``durable``.

    :param claimed_by: names the process and this delivery, see :func:`claim_made`
    :param fifo: the calls on a resource must start in order
    :param durable: wait until the claim is stored on disk. An atomic handler need not, because its
        final commit flushes both
    :param sent_at: when the message was sent, see :class:`Envelope`
    :param limited: with False, rate and concurrency limits are ignored
    :returns: None if the call may not start now, is not pending, or is locked
    :raises IntegrityError: another call took the resource at the same moment
    """
    request = ClaimRequest(kind, claimed_by, fifo, durable, sent_at, limited)
    return request.outcome(fetch_all(*request.statement([id]), prepared=True))[1]


@dataclass(frozen=True, slots=True)
class ClaimRequest:
    """A worker's request to claim a call. :func:`claim` describes the fields."""

    kind: str
    claimed_by: str
    fifo: bool
    durable: bool = True
    sent_at: datetime | None = None
    limited: bool = True

    def first_of(
        self,
        ids: Sequence[uuid.UUID],
        *,
        on_resources: bool = True,
        pipelined: Pipelined | None = None,
    ) -> tuple[uuid.UUID | None, ClaimedRow | None]:
        """Try to claim the first of these calls that is pending and not locked.

        :param on_resources: pass False if the calls probably have no resource, for a shorter plan
        :param pipelined: the :meth:`statement` for the same arguments. If that has already run, its
            rows are used
        :returns: the id of the call that was tried, and its claim if the call may start
        """
        try:
            if pipelined is None or (rows := pipelined.rows) is None:
                rows = fetch_all(*self.statement(ids, on_resources=on_resources), prepared=True)
            if rows and rows[0]["has_resource"] and not on_resources:
                return self.first_of(ids)
            tried, claimed = self.outcome(rows)
        except IntegrityError as error:
            if not isinstance(error.__cause__, UniqueViolation):
                raise
            return ids[0], None  # another call took the resource at the same moment
        if claimed and pipelined and rows is pipelined.rows and rows[0]["epoch"] is not None:
            # Date the claim from when its rows arrived. The previous attempt has finished since
            # then, and its signal receivers may have taken long.
            claimed.received_at = pipelined.received_at
        return tried, claimed

    def if_new(
        self, id: uuid.UUID, *, wait: float, run: Runner = run_prepared
    ) -> ClaimedRow | None:
        """Claim a call that has never started with a shorter statement, which is always durable.

        :param wait: the seconds to wait for a locked row, before the statement fails
        :returns: None if it is left to :meth:`first_of` whether the call may start
        """
        parameters = self.parameters() | {"id": id, "lock_timeout": f"{wait * 1000:.0f}ms"}
        if parameters["starts"] is not None or parameters["is_loop"]:
            return None
        if not (rows := run(Statement(next_up.CLAIM_NEW, parameters)).rows):
            return None
        row: Row = rows[0] | {"id": id, "prior_epoch": None, "prior_started_at": None}
        return ClaimedRow(kind=self.kind, claimed_by=self.claimed_by, **row)

    def parameters(self) -> Row:
        """Return the SQL parameters for a claim without locks; see the module ``claim_parts``."""
        known = registry.find(self.kind)
        return rates.rate_parameters(known if self.limited else None) | {
            # A task's message decides where its call runs.
            **({"runnable": None} if known and known.task else deployments.claim_parameters()),
            "kind": self.kind,
            "claimed_by": self.claimed_by,
            "ttl": conf.SEKALI_CLAIM_TTL,
            "durable": self.durable,
            "sent_at": self.sent_at,
            "limited": self.limited,
            "controlled": False,
            "own_queue": known.queue if known and known.task else None,
            "is_loop": self.kind in map_calls.KINDS,
            "on_failure": True if known and known.on_failure else None,
            "debounced": bool(known and known.debounce and not debounced_order.applies_to(known)),
            "shares": bool(known and known.concurrency > 1),
        }

    def statement(self, ids: Sequence[uuid.UUID], *, on_resources: bool = True) -> Statement:
        """Return the claiming statement, for a try that locks no limits and no resource."""
        parameters = next_up.rule_parameters(ids) | self.parameters()
        # If any task or operation shares resources, a call with a resource is left to the second
        # try, which locks the resource.
        parameters["checks_resource"] = on_resources and not parameters["can_share"]
        if self.fifo and not ((known := registry.find(self.kind)) and known.fifo):
            parameters["fifo_kinds"] = array([*registry.fifo(), self.kind])
        return Statement(next_up.CLAIM, parameters)

    def outcome(self, rows: list[Row]) -> tuple[uuid.UUID | None, ClaimedRow | None]:
        """Return the tried id and its claim from ``rows``, retrying with locks if that can help."""
        if not rows:
            return None, None
        id, row = rows[0]["id"], dict(rows[0])
        if row["epoch"] is None and (next_up.rule_parameters()["can_share"] or self.has_limits()):
            row = self._claim_with_locks(id) or row
        del row["has_resource"]
        return id, None if row["epoch"] is None else self.claimed(row)

    def claimed(self, row: Row) -> ClaimedRow:
        del row["rate_key"]
        row["counted"] = row["counted"] or []
        return ClaimedRow(kind=self.kind, claimed_by=self.claimed_by, **row)

    def has_limits(self) -> bool:
        if self.kind in registry.rated():
            return True
        return bool(execute(IS_LIMITED, {"kind": self.kind}, prepared=True))

    def lock_control(self) -> bool:
        """Lock the limits that an operator has set for ``kind``. Return whether there are any."""
        lock = f"{IS_LIMITED} FOR NO KEY UPDATE"
        return self.limited and execute(lock, {"kind": self.kind}, prepared=True) > 0

    def _claim_with_locks(self, id: uuid.UUID) -> Row | None:
        parameters = self.statement([id]).parameters
        with read_committed():
            parameters |= {"controlled": self.lock_control(), "checks_resource": True}
            execute(LOCK_RESOURCE, {"id": id}, prepared=True)
            row = fetch_one(next_up.CLAIM, parameters, prepared=True)
        return row and {**row, "is_limited": parameters["controlled"]}


def as_one(items: list[ClaimedRow]) -> ClaimedRow | None:
    """Return the first row with the rest of its batch in ``others``, or None without rows."""
    return replace(items[0], others=items[1:]) if items else None


#: Clears the unique key, unless an open transaction has merged a call into this one. ``FOR UPDATE``
#: is the only lock that conflicts with the one that ``acceptance.JOIN_UNIQUE`` takes for a merge.
DROP_UNIQUE_KEY = f"""
UPDATE operations_operation SET unique_key = NULL
WHERE id = (SELECT id FROM operations_operation WHERE {CLAIM_IS_HELD} FOR UPDATE SKIP LOCKED)
"""
#: Stops further merges, by setting a unique key that no caller has. The key is not NULL, so that
#: the next claim still waits for the transactions that have already merged calls.
CLOSE_UNIQUE_KEY = f"UPDATE operations_operation SET unique_key = id::text WHERE {CLAIM_IS_HELD}"


def drop_unique_key(claim: ClaimedRow) -> bool:
    """Free the call's ``unique`` value before the handler runs, so later calls aren't merged.

    :returns: False while a transaction that has merged a call into this one is open. The handler
        must not start yet, since it would not see that transaction's changes. Further merges are
        stopped even then, or overlapping callers could keep the call from ever starting
    """
    if claim.unique_key is None or execute(DROP_UNIQUE_KEY, claim_parameters(claim), prepared=True):
        return True
    execute(CLOSE_UNIQUE_KEY, claim_parameters(claim))
    return False


_RESTORE_UNIQUE_KEY = f"UPDATE operations_operation SET unique_key = %(key)s WHERE {CLAIM_IS_HELD}"


def restore_unique_key(claim: ClaimedRow) -> None:
    """Undo :func:`drop_unique_key` for a call whose function has not begun after all.

    The call gets a derived key, since another call may have taken the value meanwhile.
    """
    key = claim.unique_key
    if key is None or key == str(claim.id):
        return
    if not is_derived(key, claim.id):
        key = derived_key(key, claim.id)
    execute(_RESTORE_UNIQUE_KEY, claim_parameters(claim) | {"key": key})


LOCK_NOTED_FOR = "interval '1 minute'"
#: Marks locked unique calls by a heartbeat row without a claim, since a locked call's own row
#: cannot be written.
NOTE_LOCKED = f"""
INSERT INTO operations_heartbeat (operation, claimed_by, expires_at)
SELECT id, '', statement_timestamp() + {LOCK_NOTED_FOR}
FROM unnest((SELECT %(ids)s::uuid[])) AS passed, LATERAL (
    SELECT id FROM operations_operation
    WHERE id = passed AND (state = 'pending' AND unique_key IS NOT NULL) IS TRUE LIMIT 1
) AS waiting
WHERE NOT EXISTS (SELECT FROM operations_operation WHERE id = passed FOR SHARE SKIP LOCKED)
ON CONFLICT DO NOTHING
"""


def note_locked(ids: Sequence[uuid.UUID]) -> None:
    """Record that a worker has found these calls locked. ``acceptance.DEBOUNCE`` reads that."""
    execute(NOTE_LOCKED, {"ids": array(ids)}, prepared=True)


FIND_CLAIM = f"""
SELECT o.id, {CLAIMED_COLUMNS}, o.epoch AS prior_epoch, o.started_at AS prior_started_at
FROM operations_operation AS o
WHERE (%(id)s::uuid IS NULL OR o.id = %(id)s::uuid)
  AND {RUNNING} AND o.claimed_by = %(claimed_by)s AND {ON_WRITABLE_SERVER}
ORDER BY o.priority DESC, o.seq
"""


def claim_made(id: uuid.UUID | None, kind: str, *, claimed_by: str) -> ClaimedRow | None:
    """Return the claim that ``claimed_by`` has made, if any, after its response was lost."""
    rows = fetch_all(FIND_CLAIM, {"id": id, "claimed_by": claimed_by}, indexed=True)
    return as_one([ClaimedRow(kind=kind, claimed_by=claimed_by, **row) for row in rows])


#: Claims a call again, but only if its row is as it was before the lost claim.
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
    """Store a claim again that PostgreSQL has lost in a crash, since it was not yet on disk.

    :returns: the claim with a new epoch; None if it was not lost in this way, or cannot be restored
    :raises IntegrityError: another call has taken the resource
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


def fence(claim: ClaimedRow, invalidated: Sequence[str] = ()) -> None:
    """Check that the claim is still held, and set ``effects_began``.

    Run this last in a transaction.

    :param invalidated: cache keys to record as invalidated
    :raises ClaimLost: the claim is lost, and the transaction must be rolled back
    """
    parameters = claim_parameters(claim) | invalidation_parameters(invalidated)
    if not execute(FENCE, parameters, prepared=True):
        raise ClaimLost(claim.id)
