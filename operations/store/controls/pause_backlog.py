"""Finds the calls that have piled up during a pause, to which the pause's resume rate applies."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from datetime import datetime

from operations.definitions import registry
from operations.formats import celery_kinds
from operations.formats.celery_kinds import QUEUE_CONTROL
from operations.store.accepting import deployments
from operations.store.claiming import map_calls
from operations.store.controls import worker_tasks, workers
from operations.store.database import array, fetch_all
from operations.store.ending.wait_reasons import condition
from operations.store.shared_sql import BACKLOG, QUEUE
from operations.store.waiting import outbox

#: Selects the backlog, plus delayed calls whose time has come. Those are still marked ``asleep`` if
#: no dispatcher ran during the pause.
_DUE = f"""(
    SELECT * FROM {BACKLOG} AS backlog
    UNION ALL
    SELECT * FROM operations_operation
    WHERE asleep AND finished_at IS NULL AND due_at <= statement_timestamp()
) AS o"""
_WAITING = f"""
SELECT DISTINCT kind, {QUEUE} AS queue, {map_calls.INNER_KIND} AS inner_kind FROM {_DUE}
WHERE kind = ANY(%(kinds)s::text[])
"""
_LEFT = f"""
SELECT name FROM unnest(%(kinds)s::text[], %(since)s::timestamptz[]) AS pile (name, since),
LATERAL (
    SELECT FROM {_DUE}
    WHERE kind = name AND not_before <= since AND ({condition("paused")} IS TRUE) = %(paused)s
      AND (%(paused)s OR {outbox.IS_UNTAKEN} IS NOT TRUE)
      AND (deployment IS NULL OR deployment = ANY(%(alive)s::text[]))
      AND NOT {condition("blocked")}
    LIMIT 1
) AS first
"""


def kinds_waiting_for(controls: Collection[str]) -> dict[str, set[str]]:
    """Return, for each of these queues and tasks, the other tasks whose calls wait for it.

    For a queue, those are the tasks with due calls in that queue. For a task, they are Celery's
    ``map`` and ``starmap``, if one of their calls runs the task.
    """
    kinds = list(map_calls.KINDS) if any(celery_kinds.is_task(name) for name in controls) else []
    if any(name.startswith(QUEUE_CONTROL) for name in controls):
        kinds += [kind.name for kind in registry.task_kinds()]
        kinds += worker_tasks.kinds()
    found = defaultdict(set)
    for row in fetch_all(_WAITING, {"kinds": array(kinds)}) if kinds else ():
        queue = QUEUE_CONTROL + workers.place_of(row["kind"], row["queue"])[1]
        for name in {queue, row["inner_kind"]}.intersection(controls):
            found[name].add(row["kind"])
    return found


def left(since: Mapping[str, datetime], *, paused: bool) -> set[str]:
    """Return the tasks and operations that still have waiting calls from a pause.

    Stuck calls don't count, such as those blocked by a dead call or of a stopped deployment.

    :param since: for each name, the time by which a call must have been due to count
    :param paused: look only at calls that a pause holds, or else only at others
    """
    if not since:
        return set()
    parameters = {
        "kinds": array(since),
        "since": array(since.values()),
        "paused": paused,
        "alive": array({*deployments.served(), *workers.running_deployments()}),
        "blockable_kinds": array(registry.blockable()),
    }
    return {row["name"] for row in fetch_all(_LEFT, parameters, indexed=True)}
