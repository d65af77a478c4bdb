"""Finds calls with ``order="fifo"`` that have waited long behind a call that is retrying.

More workers would not start such calls, so the checks of the backlog ignore them.
"""

from collections.abc import Iterator

from django.template.defaultfilters import pluralize

from operations.database import array
from operations.database.index_order import fetch_in_index_order
from operations.diagnostics.doctor.finding import Calls, Finding
from operations.kinds import registry
from operations.observability.durations import duration
from operations.states import deployments, held_values
from operations.states.shared_sql import IS_READY, START_ORDER
from sekali import celery_kinds

#: A call behind a retrying call is reported once it has been due for this many seconds.
STALLED_AFTER = 3600

#: Selects the first call on the resource of ``o``. A running call counts, or the problem would seem
#: to end during each retry.
_AHEAD = f"""
(SELECT * FROM operations_operation
    WHERE resource = o.resource AND resource <> '' AND state = 'running' ORDER BY seq LIMIT 1)
UNION ALL
(SELECT * FROM operations_operation
    WHERE resource = o.resource AND resource <> '' AND {IS_READY} ORDER BY {START_ORDER} LIMIT 1)
LIMIT 1
"""  # noqa: S608
#: The call ``ahead`` has ended an attempt, and neither its rate key nor a pause holds it back.
#: A customer's dead endpoint doesn't count either.
_IS_RETRYING = f"""ahead.attempts > (ahead.state = 'running')::int
AND ahead.throttled IS NOT TRUE AND NOT {held_values.is_failing("ahead")} AND NOT EXISTS (
    SELECT FROM operations_kindcontrol
    WHERE paused AND kind IN (ahead.kind, '{celery_kinds.QUEUE_CONTROL}' || ahead.queue)
)"""
#: ``walk`` jumps through an index to the first parked call of each ``kind`` on each resource, so
#: the cost doesn't grow with the number of calls behind that one.
_STALLED = f"""
WITH RECURSIVE walk (resource, kind, seq, not_before, deployment) AS (
    SELECT '', '', NULL::bigint, NULL::timestamptz, NULL::text
    UNION ALL
    SELECT next.* FROM walk, LATERAL (
        SELECT resource::text, kind::text, seq, not_before, deployment::text
        FROM operations_operation
        WHERE parked AND finished_at IS NULL AND (resource, kind) > (walk.resource, walk.kind)
        ORDER BY resource, kind, cancel_requested DESC, seq LIMIT 1
    ) AS next
), late AS MATERIALIZED (
    SELECT * FROM walk AS o WHERE kind = ANY(%(kinds)s::text[]) AND {deployments.IS_OURS}
        AND not_before < statement_timestamp() - interval '{STALLED_AFTER} seconds'
)
SELECT o.kind, count(*) AS resources, (array_agg(ahead.id ORDER BY o.not_before))[1] AS ahead,
    date_part('epoch', statement_timestamp() - min(o.not_before)) AS due_for
FROM late AS o, LATERAL ({_AHEAD}) AS ahead
WHERE ahead.seq < o.seq AND {_IS_RETRYING} GROUP BY o.kind
"""  # noqa: S608


def check_stalled_calls() -> Iterator[Finding]:
    """Report each task or operation with a call that has been due for an hour behind a retry.

    The finding names no resource, because a resource's name is made from arguments.
    """
    if not (kinds := registry.fifo()):
        return
    parameters = {**deployments.parameters(), **held_values.failing_parameters()}
    for row in fetch_in_index_order(_STALLED, {"kinds": array(kinds), **parameters}):
        kind, count = row["kind"], row["resources"]
        remedy = "Fix the error of the retrying call, or cancel that call"
        yield Finding(
            f"Calls of {celery_kinds.task_name(kind)} wait behind a retrying call. "
            f"This affects {count:,} resource{pluralize(count)}, "
            f"and the oldest call has been due for {duration(row['due_for'])}.",
            f"{remedy}: manage.py operation {row['ahead']}",
            "backlog",
            action_on_page=f"{remedy}.",
            subject=kind,
            page=("operation", str(row["ahead"])),
            calls=Calls("backlog", kind),
            tasks=(kind,),
        )
