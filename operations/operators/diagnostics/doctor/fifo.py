"""Finds calls that have waited long for a lease or a ``share``, or behind a retrying ``fifo`` call.

Such calls don't lack a free worker, so the checks of the backlog ignore them.
"""

from collections.abc import Iterator

from django.template.defaultfilters import pluralize

from operations.definitions import registry
from operations.formats import celery_kinds
from operations.observability.durations import duration
from operations.operators.diagnostics.doctor.finding import Calls, Finding
from operations.store.accepting import deployments
from operations.store.claiming import held_values
from operations.store.database import array
from operations.store.database.index_order import fetch_in_index_order
from operations.store.ending import stored_wait, wait_reasons
from operations.store.shared_sql import IS_READY, START_ORDER

#: A call is reported once it has waited for this many seconds.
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
#: Selects that first call if it has ended an attempt, and neither its rate key nor a pause holds it
#: back. A customer's dead endpoint doesn't count either.
_RETRYING_AHEAD = f"""
SELECT id, seq FROM ({_AHEAD}) AS o
WHERE {wait_reasons.HAS_ENDED_ATTEMPT} AND {wait_reasons.condition("limit")} IS NOT TRUE
    AND NOT {held_values.is_failing("o")} AND {wait_reasons.condition("paused")} IS NOT TRUE
"""  # noqa: S608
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
FROM late AS o, LATERAL ({_RETRYING_AHEAD}) AS ahead
WHERE ahead.seq < o.seq GROUP BY o.kind
"""  # noqa: S608
#: Finds the calls that were still deferred with one of ``codes`` after an hour. A call that has
#: just been claimed counts, or the problem would seem to end during each try.
_DEFERRED = f"""
SELECT kind, count(*) AS calls, (array_agg(id ORDER BY since))[1] AS oldest,
    CASE deferred_for ->> 'code' WHEN 'share' THEN 'share' ELSE 'lease' END AS code,
    date_part('epoch', statement_timestamp()) - min(since) AS waited
FROM operations_operation AS o, LATERAL (SELECT (deferred_for -> 'since')::float8 AS since) AS wait
WHERE {stored_wait.IS_INDEXED} AND deferred_for ->> 'code' = ANY(%(codes)s::text[])
    AND deferred_for -> 'since'
        < to_jsonb(date_part('epoch', statement_timestamp()) - {STALLED_AFTER})
    AND since < date_part('epoch', not_before) - {STALLED_AFTER}
    AND ({stored_wait.IS_CURRENT}
        OR state = 'running' AND started_at > statement_timestamp() - interval '2 minutes')
    AND {deployments.IS_OURS} AND {wait_reasons.condition("paused")} IS NOT TRUE
GROUP BY kind, code
"""  # noqa: S608
#: What such a call waits for, and the remedy.
_WORDS = {
    "lease": ("a lease", "See who holds the lease, and stop the holder if it hangs"),
    "share": ("a service whose share is full", "Raise that service's share, or add workers"),
}


def check_stalled_calls() -> Iterator[Finding]:
    yield from _behind_retries()
    yield from _deferred()


def _deferred() -> Iterator[Finding]:
    """Report each task or operation with such calls. Omit a lease's key, which may be personal."""
    codes = ["share", *wait_reasons.FOR_HOLDER]
    for row in fetch_in_index_order(_DEFERRED, {"codes": array(codes), **deployments.parameters()}):
        kind, count, code = row["kind"], row["calls"], row["code"]
        awaited, remedy = _WORDS[code]
        yield Finding(
            f"{count:,} call{pluralize(count)} of {celery_kinds.task_name(kind)} "
            f"{pluralize(count, 'is,are')} waiting for {awaited}, "
            f"the oldest for {duration(row['waited'])}.",
            f"{remedy}: manage.py sekali calls show {row['oldest']}",
            wait_reasons.REASONS[code].runbook,
            action_on_page=f"{remedy}.",
            subject=f"{kind} {code}",
            page=("operation", str(row["oldest"])),
            calls=Calls("backlog", kind),
            tasks=(kind,),
        )


def _behind_retries() -> Iterator[Finding]:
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
            f"{remedy}: manage.py sekali calls show {row['ahead']}",
            "backlog",
            action_on_page=f"{remedy}.",
            subject=kind,
            page=("operation", str(row["ahead"])),
            calls=Calls("backlog", kind),
            tasks=(kind,),
        )
