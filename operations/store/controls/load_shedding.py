"""Load shedding: new calls of an operation are rejected while too many of its calls wait.

The owners with the most waiting calls are rejected first, so that one owner can't crowd out the
others. One owner counts for at most a tenth of the limits. Everybody is rejected only when ten or
more owners have reached the limits together.

Every second, a dispatcher counts the backlog and stores the result in ``KindControl``, where the
statement that accepts a call reads it. The result expires after three seconds, so without a
dispatcher every call is accepted. A long backlog that hardly changes is counted less often, and the
last result is renewed meanwhile.

Only calls that more workers would start are counted (see ``backlog``). Celery tasks are never
rejected, so their calls are not even read.
"""

import time

from operations.definitions import registry
from operations.observability import logs
from operations.store.accepting.acceptance import SHORTEST_WAIT
from operations.store.controls import backlog
from operations.store.cutoff import FUTILE_VISITS
from operations.store.database import agenda, array, execute, fetch_all
from operations.store.shared_sql import BACKLOG
from sekali.conf import conf

log = logs.get_logger(__name__)

#: Seconds between two updates. A result is valid for three times as long.
INTERVAL = 1.0
#: The longest ``Retry-After`` for a rejected call, in seconds.
LONGEST_WAIT = 600
#: How many calls are assumed to end per second when ``Retry-After`` is calculated.
OPERATIONS_PER_SECOND = 100
#: These limit how often a long backlog is counted. A new count may read ``ROWS_PER_SECOND`` rows
#: for each second since the last count, plus ``ROWS_PER_WRITE`` for each row written since.
ROWS_PER_SECOND, ROWS_PER_WRITE = 1_000, 10

_WRITES = """
SELECT pg_stat_get_tuples_inserted(id) + pg_stat_get_tuples_updated(id) AS writes
FROM CAST('operations_operation' AS regclass) AS id
"""
_RENEW = """
UPDATE operations_kindcontrol
SET shed_until = statement_timestamp() + %(valid)s * interval '1 second'
WHERE kind = ANY(%(kinds)s::text[]) AND shed_until IS NOT NULL
"""

_COUNTED = f"(SELECT * FROM {BACKLOG} AS o WHERE kind = ANY(%(counted)s::text[]) AND NOT parked)"

_DEPTH_OF = f"""
WITH before AS MATERIALIZED (SELECT {FUTILE_VISITS} AS visits)
SELECT count(*) AS depth, {FUTILE_VISITS} - (SELECT visits FROM before) AS futile_visits,
    count(*) > %(depth)s OR extract(epoch FROM statement_timestamp() - min(not_before)) > %(age)s
    OR EXISTS (SELECT FROM operations_kindcontrol WHERE shed_until IS NOT NULL OR NOT accepting)
    AS may_change
FROM {{rows}} AS o WHERE (SELECT visits FROM before) IS NOT NULL
"""
#: Finds out whether any operation rejects calls or may need to. This is far cheaper than
#: ``_UPDATE``.
_MAY_CHANGE = _DEPTH_OF.format(rows=_COUNTED)
#: A quick test of whether to run ``_MAY_CHANGE``. It finds a row if any call is waiting, if calls
#: are being rejected, or if outdated row versions make counting costly.
_ANY_NEWS = f"""
SELECT FROM ({_DEPTH_OF.format(rows=f"(SELECT * FROM {_COUNTED} AS o LIMIT 1)")}) AS found
WHERE may_change OR depth > 0 OR futile_visits > {ROWS_PER_SECOND}
"""

_UPDATE = f"""
WITH of_owner AS (
    SELECT kind, owner_id, sum(startable)::bigint AS depth, max(waited) AS oldest
    FROM {backlog.classified(_COUNTED)} AS part GROUP BY kind, owner_id
    UNION ALL  -- a kind of which nothing waits
    SELECT kind, NULL, 0, 0 FROM unnest(%(kinds)s::text[]) AS kind
), shares AS (
    SELECT *, oldest > %(age)s AS is_late,
        depth > %(depth)s / 10.0 AND sum(depth) OVER (PARTITION BY kind) > %(depth)s AS is_heavy
    FROM of_owner
), decided AS (
    SELECT kind, bool_or(is_late OR is_heavy) AND NOT kind = ANY(%(critical)s::text[]) AS sheds,
        CASE WHEN sum(least(depth, %(depth)s / 10.0)) <= %(depth)s
                  AND count(*) FILTER (WHERE is_late) < 10
             THEN array_agg(owner_id::text) FILTER (WHERE is_late OR is_heavy) END AS owners,
        least(
            %(longest)s, greatest(%(shortest)s + sum(depth) / %(per_second)s, max(oldest) / 10)
        )::int AS wait
    FROM shares GROUP BY kind
)
INSERT INTO operations_kindcontrol AS c (kind, accepting, paused, shed_until, shed_owners, wait)
SELECT kind, true, false,
    CASE WHEN sheds THEN statement_timestamp() + %(valid)s * interval '1 second' END,
    CASE WHEN sheds THEN owners END, wait
FROM decided
WHERE sheds OR kind IN (SELECT kind FROM operations_kindcontrol)
ON CONFLICT (kind) DO UPDATE SET shed_until = excluded.shed_until,
    shed_owners = excluded.shed_owners, wait = excluded.wait
WHERE excluded.shed_until IS NOT NULL OR c.shed_until IS NOT NULL OR c.wait <> excluded.wait
RETURNING kind, shed_until IS NOT NULL AS sheds
"""


class LoadShedding:
    """Decides at intervals which operations reject new calls, and from which owners."""

    def __init__(self) -> None:
        self._next_update = 0.0
        self._interval = INTERVAL
        self._shedding: set[str] = set()
        #: The last count's number of rows read, its time, and the table's total writes at that
        #: time.
        self._depth, self._counted_at, self._writes = 0, 0.0, 0

    def update(self) -> None:
        """Store which operations reject new calls, at most once per :data:`INTERVAL`."""
        if time.monotonic() < self._next_update:
            return
        started = time.monotonic()
        self._next_update = started + self._interval
        if not (self._depth or self._shedding) and agenda.rules_out(_ANY_NEWS, _limits()):
            return
        writes = fetch_all(_WRITES, {})[0]["writes"]
        may_read = ROWS_PER_SECOND * (started - self._counted_at)
        if may_read + ROWS_PER_WRITE * abs(writes - self._writes) >= self._depth:
            self._count()
            self._counted_at, self._writes = started, writes
            # Count less often if counting is slow, so that the dispatcher has time to work off a
            # huge backlog.
            self._interval = min(30, max(INTERVAL, 10 * (time.monotonic() - started)))
        elif self._shedding:
            execute(_RENEW, {"kinds": list(self._shedding), "valid": 3 * self._interval})

    def _count(self) -> None:
        kinds = list(registry.kinds())
        parameters = {
            "kinds": [kind.name for kind in kinds],
            **_limits(),
            # Calls of these are never rejected. They include compensations, which no client
            # submits.
            "critical": [kind.name for kind in kinds if not kind.can_be_shed],
            "shortest": SHORTEST_WAIT,
            "longest": LONGEST_WAIT,
            "per_second": OPERATIONS_PER_SECOND,
            "valid": 3 * self._interval,
        }
        (found,) = fetch_all(_MAY_CHANGE, parameters, indexed=True)
        rows = []
        if found["may_change"]:
            rows = fetch_all(_UPDATE, parameters | backlog.parameters(), indexed=True)
        # Include wasted reads in the cost. While a long transaction is open, counting also visits
        # rows that have left the backlog.
        self._depth = max(found["depth"], found["futile_visits"] - ROWS_PER_SECOND)
        shedding = {row["kind"] for row in rows if row["sheds"]}
        for kind in sorted(shedding - self._shedding):
            log.warning("load_shedding_started", extra={"kind": kind})
        self._shedding = shedding


def _limits() -> dict[str, object]:
    """Return the parameters of ``_MAY_CHANGE``."""
    counted = array(kind.name for kind in registry.pulled_kinds())
    return {"counted": counted, "depth": conf.SEKALI_SHED_DEPTH, "age": conf.SEKALI_SHED_AGE}
