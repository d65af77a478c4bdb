"""The Celery tasks that the project's workers know, also if this process has not imported them.

A web process runs no receiver of ``import_modules``, so it may lack some. Each different set of
tasks has its own dispatcher, which records that set in its node's row.
"""

from operations.definitions import registry
from operations.formats import celery_kinds
from operations.store.accepting import deployments
from operations.store.database import Row, fetch_all

#: Selects the task names that workers and dispatchers have recorded. A stopped process's names
#: count until another process has outlived it by a minute. So a task stays known while the next
#: dispatcher takes over, and while nothing runs at all.
_TASKS = """
WITH recorded AS (
    SELECT tasks, role, started_at, seen_at, max(seen_at) OVER () AS latest FROM operations_node
    WHERE tasks IS NOT NULL AND deployment = ANY(%(deployments)s::text[])
)
SELECT DISTINCT ON (name) name, details ->> 'kind' AS kind, details ->> 'queue' AS queue,
    bool_or(role = 'celery_worker') OVER (PARTITION BY name) AS is_on_worker
FROM recorded, jsonb_each(tasks) AS task (name, details)
WHERE seen_at > latest - interval '1 minute' ORDER BY name, started_at DESC
"""


def _recorded() -> list[Row]:
    return fetch_all(_TASKS, deployments.parameters()) if deployments.served() else []


def names() -> set[str]:
    """Return the names of all tasks that the workers know, durable or not."""
    return {row["name"] for row in _recorded()}


def kinds() -> dict[str, str]:
    """Return ``{kind: queue}`` for the durable tasks that workers know but this process doesn't."""
    rows = [row for row in _recorded() if row["kind"]]
    return {row["kind"]: row["queue"] for row in rows if registry.find(row["kind"]) is None}


def runnable_kinds() -> set[str]:
    """Return the ``kind`` of each task that a worker has. The tasks of beat don't count."""
    return {row["kind"] for row in _recorded() if row["kind"] and row["is_on_worker"]}


def is_only_on_workers(kind: str) -> bool:
    """Return whether only the workers know this task. A task known here needs no query."""
    return celery_kinds.is_task(kind) and registry.find(kind) is None and kind in kinds()
