"""The parts of the SQL statement that claims a call for a worker, in the order in which they act.

``next_up.CLAIM`` and ``next_up.CLAIM_NEW`` put them together for one call, and ``batches.CLAIM``
for a batch. In each part, ``o`` is the call's row, and the comment names the parameters that the
part adds. A parameter that is NULL or false switches its part off, which then costs nothing; see
``database.prepared``.
"""

from operations.store.accepting.deployments import IS_RUNNABLE
from operations.store.bookmarks import FIRST_SLOT, SLOTS
from operations.store.claiming.rates import RATES
from operations.store.shared_sql import CLAIMED_COLUMNS, IS_EXPIRED, RUNNING

# --- Choosing the call ----------------------------------------------------------------

IS_PENDING = f"state = 'pending' AND kind = %(kind)s AND {IS_RUNNABLE}"

#: Locks the first call of ``kind`` among the ids in ``asking`` that is pending and not locked. The
#: subquery for the ids and ``IS TRUE`` keep the planner on the primary key.
FIRST_FREE = f"""
SELECT prior.* FROM unnest((SELECT %(asking)s::uuid[])) AS candidate, LATERAL (
    SELECT id, kind, queue, resource, rate_key, not_before, expires_at, epoch, started_at
    FROM operations_operation
    WHERE id = candidate AND ({IS_PENDING}) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
) AS prior
LIMIT 1
"""

# --- Checking that the call may start -------------------------------------------------

IS_IN_TIME = f"o.not_before <= statement_timestamp() AND {IS_EXPIRED} IS NOT TRUE"

#: How many more calls may run under the ``max_running`` of the row ``control``; NULL for no limit.
FREE_PLACES = f"""
max_running - (SELECT count(*) FROM operations_operation WHERE kind = control.kind AND {RUNNING})
"""

#: No pause or limit of an operator stops the claim. A pause always applies, and limits apply if
#: ``limited`` is true. Limits can be checked only while their ``KindControl`` row is locked, which
#: ``controlled`` says. Without the lock the claim fails, and ``ClaimRequest`` tries again with it.
OPERATOR_ALLOWS = f"""NOT EXISTS (
    SELECT FROM operations_kindcontrol AS control
    WHERE control.kind = %(kind)s AND (paused OR (
        %(limited)s AND (rate IS NOT NULL OR max_running IS NOT NULL)
        AND (NOT %(controlled)s OR {FREE_PLACES} <= 0)
    ))
)"""

#: The task or operation declares a rate (see ``rates.rate_parameters``), or an operator may have
#: set one.
HAS_RATE = "(%(starts)s::int IS NOT NULL OR %(controlled)s)"

#: Each rate of the call, with its ``room``.
#: ``operations_room()`` locks the rate's key until the commit, and counts what was committed
#: before. Above READ COMMITTED the function can't count, and returns NULL.
LOCKED_RATES = f"{RATES}, operations_room(rate.kind, rate.key, taker, starts, rate.period, true)"

RATES_HAVE_ROOM = f"""(NOT {HAS_RATE} OR NOT EXISTS (
    SELECT FROM {LOCKED_RATES} WHERE (room > 0) IS NOT TRUE
))"""

# --- Starting the call ----------------------------------------------------------------

#: The call's slot on its resource: 0, or the lowest free slot if the call ``shares`` the resource.
#: The unique index on (resource, slot) of running rows decides between simultaneous claims. A
#: trigger adds ``FIRST_SLOT``.
_SLOT = f"""CASE WHEN %(shares)s THEN (
    SELECT min(free) FROM (
        SELECT count(*), array_agg(mod(slot, {SLOTS})) AS slots FROM operations_operation
        WHERE resource = o.resource AND resource <> '' AND state = 'running'
          AND slot >= {FIRST_SLOT}
    ) AS taken, generate_series(0, count) AS free WHERE (free = ANY(slots)) IS NOT TRUE
) ELSE 0 END"""

#: SQL for the time from which the call could have started, had a worker been free. The parameter
#: ``sent_at`` is the time in the message that the worker has received.
_QUEUED_AT = """CASE WHEN o.sent_at IS NULL
    THEN LEAST(GREATEST(o.due_at, %(sent_at)s::timestamptz), statement_timestamp())
    ELSE LEAST(o.sent_at, %(sent_at)s::timestamptz) END"""

#: Moves ``deferred_since`` forward, so that waiting for a worker doesn't count as deferred time.
#: The first second does count, so that deferrals without a delay reach ``SEKALI_DEFER_LIMIT`` too.
_DEFERRED_SINCE = """o.deferred_since
    + GREATEST(interval '0', statement_timestamp() - o.not_before - interval '1 second')"""

#: Marks the call as running for ``claimed_by``, for ``ttl`` seconds. The new epoch is the claim's
#: fencing token.
#:
#: A ``debounced`` call gives up its unique key at once, since the claim reads its arguments.
#: ``on_failure`` says whether this worker's code declares such a function for the call.
AS_RUNNING = f"""
    state = 'running',
    epoch = nextval('operations_epoch'),
    claimed_by = %(claimed_by)s,
    due_at = statement_timestamp() + %(ttl)s * interval '1 second',
    attempts = o.attempts + 1,
    version = o.version + 1,
    started_at = statement_timestamp(),
    sent_at = {_QUEUED_AT},
    deferred_since = {_DEFERRED_SINCE},
    slot = {_SLOT},
    asleep = false, parked = false, waiting = NULL, throttled = NULL, unclaimed = NULL,
    unique_key = CASE WHEN NOT %(debounced)s THEN o.unique_key END,
    on_failure = CASE WHEN NOT o.on_failure THEN false ELSE %(on_failure)s::boolean END
"""
RETURNED = f"{CLAIMED_COLUMNS}, o.rate_key"

#: Counts each call in ``claimed`` against its rates.
COUNT_STARTS = f"""
INSERT INTO operations_ratestart (kind, key, taker, until)
SELECT rate.kind, rate.key, taker, o.started_at + period * interval '1 second'
FROM claimed AS o, LATERAL {RATES} WHERE {HAS_RATE}
RETURNING id
"""

#: Lets the commit skip waiting for the disk, unless the claim is ``durable``; see ``claims.claim``.
SET_DURABILITY = """set_config('synchronous_commit',
    CASE WHEN %(durable)s THEN current_setting('synchronous_commit') ELSE 'off' END, true)"""
