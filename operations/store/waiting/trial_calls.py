"""Finds the due calls of a task or operation that may make a circuit breaker's trial request.

A trial overtakes older calls and higher priorities, but obeys pauses, rates and a resource's order.
"""

from collections.abc import Collection

from operations.definitions import Kind
from operations.store.claiming import next_up, rates
from operations.store.claiming.next_up import IS_WANTED, TENANT, SearchResult
from operations.store.database import fetch_all
from operations.store.shared_sql import IS_DUE
from operations.store.waiting import trial_order

#: How many calls are read from each end of a backlog.
WINDOW = 500
#: For how many of those calls the resources and rates are checked.
CHECKED = 50

#: Selects both ends of the backlog. The index has a ``part`` for each priority and tenant, so the
#: window is divided among those.
_ENDS = f"""
WITH RECURSIVE due AS NOT MATERIALIZED (
    SELECT id, resource, seq, started_at, priority * -1 AS rank, {TENANT} AS tenant
    FROM operations_operation AS o
    WHERE kind = %(kind)s AND NOT parked AND {IS_DUE} AND {IS_WANTED}
), walk AS (
    (SELECT rank, tenant FROM due ORDER BY rank, tenant LIMIT 1)
    UNION ALL
    SELECT next.* FROM walk, LATERAL (
        SELECT rank, tenant FROM due WHERE (rank, tenant) > (walk.rank, walk.tenant)
        ORDER BY rank, tenant LIMIT 1
    ) AS next
), part AS MATERIALIZED (
    SELECT * FROM walk LIMIT {WINDOW}
)
SELECT ends.* FROM part, LATERAL (
    (SELECT * FROM due WHERE rank = part.rank AND tenant = part.tenant
     ORDER BY seq LIMIT (SELECT {WINDOW} / count(*) FROM part))
    UNION
    (SELECT * FROM due WHERE rank = part.rank AND tenant = part.tenant
     ORDER BY seq DESC LIMIT (SELECT {WINDOW} / count(*) FROM part))
) AS ends
"""
_BY_ID = f"""
SELECT id, seq, started_at, {TENANT} AS tenant FROM operations_operation
WHERE id = ANY(%(ids)s::uuid[])
"""


def choose(
    kind: Kind,
    size: int,
    *,
    newest_first: bool,
    deployments: Collection[str] | None,
    paused_queues: Collection[str],
) -> SearchResult:
    """Like ``next_up.choose()``, but in the order of trials."""
    if rates.held([kind]):
        return SearchResult([], True)
    if kind.task:
        paused_queues = [*paused_queues, *rates.paused_queues()]
    parameters = next_up.wanted_parameters(kind, (), None, deployments, paused_queues)
    ends = trial_order.ordered(fetch_all(_ENDS, parameters, indexed=True), newest_first)
    # Read the calls again, since a resource puts its first call in the place of a later one.
    ready, _ = next_up.startable(ends[:CHECKED], kind)
    rows = fetch_all(_BY_ID, {"ids": list(ready)}, indexed=True)
    return SearchResult(trial_order.ordered(rows, newest_first)[:size], False)
