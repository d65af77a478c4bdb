"""Releases one waiting call as the trial of a value's open circuit breaker; see ``held_values``."""

from collections import defaultdict

from operations.definitions import registry
from operations.formats.celery_kinds import QUEUE_CONTROL
from operations.store.accepting import deployments
from operations.store.database import Row, array, execute, fetch_all
from operations.store.shared_sql import IS_READY, IS_THROTTLED, RELEASED, ROOM_OF_KEY, START_ORDER
from operations.store.waiting import trial_order
from operations.store.waiting.trial_order import PATIENCE

#: The trial is chosen from this many calls at each end of a task's calls for the value.
SAMPLE = 20

_TAKE_DUE = f"""
UPDATE operations_heldvalue
SET offers = offers + 1, offered_until = statement_timestamp() + interval '{PATIENCE} s'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_heldvalue WHERE kind = %(rate_of)s AND key = ANY(ARRAY(
        SELECT key FROM unnest(%(keys)s::text[]) AS key, {ROOM_OF_KEY}
        WHERE room > 0 AND next_trial <= statement_timestamp()
    )) AND (offered_until > statement_timestamp()) IS NOT TRUE
    FOR UPDATE SKIP LOCKED
))
RETURNING key, offers - 1 AS trials
"""
_WAITING = f"""
SELECT id, kind, queue, resource, priority, seq, started_at FROM operations_operation
WHERE kind = name AND rate_key = key AND {IS_THROTTLED} AND {deployments.IS_OURS}"""
#: ``is_behind`` says that ``fifo`` lets another call on the resource go first.
_CANDIDATES = f"""
SELECT key, o.*, kind = ANY(%(fifo_kinds)s::text[]) AND id <> (
    SELECT id FROM operations_operation
    WHERE resource = o.resource AND resource <> '' AND {IS_READY} ORDER BY {START_ORDER} LIMIT 1
) AS is_behind
FROM unnest(%(keys)s::text[]) AS key, unnest(%(kinds)s::text[]) AS name, LATERAL (
    ({_WAITING} ORDER BY {START_ORDER} LIMIT {SAMPLE})
    UNION
    ({_WAITING} ORDER BY priority * -1 DESC, seq DESC LIMIT {SAMPLE})
) AS o
WHERE NOT EXISTS (
    SELECT FROM operations_kindcontrol AS control
    WHERE paused AND control.kind IN (o.kind, '{QUEUE_CONTROL}' || o.queue)
)
"""
_RELEASE = f"""
UPDATE operations_operation SET {RELEASED} WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation WHERE id = ANY(%(ids)s::uuid[]) AND ({IS_THROTTLED}) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
))
"""


def release(dependency: str, rate: Row) -> None:
    """Release a call for each value whose trial is due.

    :param rate: the result of ``rates.rate_parameters``, with the values to check as ``keys``
    """
    trials = {row["key"]: row["trials"] for row in fetch_all(_TAKE_DUE, rate)}
    if not trials:
        return
    parameters = {
        "keys": list(trials),
        "kinds": array(kind.name for kind in registry.limited_by(dependency)),
        "fifo_kinds": array(registry.fifo()),
        **deployments.parameters(),
    }
    waiting = defaultdict(list)
    for row in fetch_all(_CANDIDATES, parameters):
        waiting[row["key"]].append(row)
    execute(_RELEASE, {"ids": [_chosen(rows, trials[key])["id"] for key, rows in waiting.items()]})


def _chosen(rows: list[Row], trials: int) -> Row:
    # If all calls are behind another, release one anyway. That call then waits for its resource.
    rows = [row for row in rows if not row["is_behind"]] or rows
    kind, newest_first = trial_order.in_turn(sorted({row["kind"] for row in rows}), trials)[0]
    return trial_order.ordered([row for row in rows if row["kind"] == kind], newest_first)[0]
