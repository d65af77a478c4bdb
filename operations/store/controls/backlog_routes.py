"""Finds which queues the backlog's Celery calls are routed to, without counting the calls."""

from collections import defaultdict
from collections.abc import Collection

from operations.store.accepting import deployments
from operations.store.accepting.deployments import HAS_OUR_NAME
from operations.store.controls.workers import place_of
from operations.store.database import array
from operations.store.database.index_order import fetch_in_index_order
from operations.store.shared_sql import BACKLOG, DEPLOYMENT, IS_IN_QUEUE, IS_READY, QUEUE

_KEY = f"{DEPLOYMENT}, COALESCE(queue, '')"
#: ``first`` skips through the index of published calls, and finds one call of each queue. No index
#: has the queue of the other calls: those that wait for a retry, a resource or the end of a pause,
#: and those with the queue only in their payload.
_ALL = f"""
WITH RECURSIVE first (whose, name, kind, deployment) AS (
    (SELECT {_KEY}, kind, deployment FROM operations_operation
    WHERE {IS_IN_QUEUE} ORDER BY 1, 2 LIMIT 1)
    UNION ALL
    SELECT next.* FROM first, LATERAL (
        SELECT {_KEY}, kind, deployment FROM operations_operation
        WHERE {IS_IN_QUEUE} AND ({_KEY}) > (whose, name) ORDER BY 1, 2 LIMIT 1
    ) AS next
)
SELECT kind, name AS queue FROM first WHERE name <> '' AND {HAS_OUR_NAME}
UNION ALL
SELECT DISTINCT kind, {QUEUE} FROM operations_operation AS o
WHERE {IS_READY} AND sent_at IS NULL AND kind LIKE 'celery:%%' AND {HAS_OUR_NAME}
UNION ALL
SELECT call.* FROM first, LATERAL (
    SELECT DISTINCT kind, {QUEUE} FROM operations_operation AS o
    WHERE {IS_IN_QUEUE} AND ({_KEY}) = (whose, name) AND {HAS_OUR_NAME}
) AS call WHERE name = ''
"""
_OF_TASKS = f"""
SELECT DISTINCT kind, {QUEUE} AS queue FROM {BACKLOG} AS o WHERE kind = ANY(%(kinds)s::text[])
"""


def queues() -> set[str]:
    """Return the name of each queue for which a call of this deployment waits."""
    rows = fetch_in_index_order(_ALL, deployments.parameters())
    return {place_of(row["kind"], row["queue"])[1] for row in rows} - {""}


def of_tasks(kinds: Collection[str]) -> defaultdict[str, set[str]]:
    """Return the queues for which the calls of these tasks wait, by ``kind``."""
    found = defaultdict(set)
    for row in fetch_in_index_order(_OF_TASKS, {"kinds": array(kinds)}) if kinds else ():
        found[row["kind"]].add(place_of(row["kind"], row["queue"])[1])
    return found
