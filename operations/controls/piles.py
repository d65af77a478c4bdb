"""The calls that have piled up during a pause, and for which its rate is meant."""

from collections import defaultdict
from collections.abc import Collection
from datetime import datetime

from operations.controls import workers
from operations.database import array, execute, fetch_all
from operations.kinds import registry
from operations.states import deployments, loops, rates
from operations.states.shared_sql import BACKLOG, BLOCKED_BY_DEAD, QUEUE
from sekali.celery_kinds import CELERY_PREFIX, QUEUE_CONTROL

#: If no dispatcher ran during the pause, delayed calls whose time has come are still asleep.
_DUE = f"""(
    SELECT * FROM {BACKLOG} AS backlog
    UNION ALL
    SELECT * FROM operations_operation
    WHERE asleep AND finished_at IS NULL AND due_at <= statement_timestamp()
) AS o"""
_WAITING = f"""
SELECT DISTINCT kind, {QUEUE} AS queue, {loops.INNER_KIND} AS inner_kind FROM {_DUE}
WHERE kind = ANY(%(kinds)s::text[])
"""
#: A call that no worker has taken within so many seconds of its message no longer counts. Nobody
#: may consume its queue, and a rate lets only a second's worth of calls have a message.
UNTAKEN = 15
_IS_PAUSED = f"({QUEUE} = ANY(%(paused_queues)s::text[]) OR {rates.IS_PAUSED_LOOP}) IS TRUE"
_ANY = f"""
SELECT FROM {_DUE}
WHERE kind = %(kind)s AND not_before <= %(since)s AND ({_IS_PAUSED}) = %(paused)s
  AND (%(paused)s OR (sent_at < statement_timestamp() - interval '{UNTAKEN} s') IS NOT TRUE)
  AND (deployment IS NULL OR deployment = ANY(%(alive)s::text[])) AND NOT {BLOCKED_BY_DEAD}
LIMIT 1
"""


def kinds_waiting_for(controls: Collection[str]) -> dict[str, set[str]]:
    """By control, the other kinds whose calls it holds: those in its queue, or loops over it."""
    kinds = list(loops.KINDS) if any(name.startswith(CELERY_PREFIX) for name in controls) else []
    if any(name.startswith(QUEUE_CONTROL) for name in controls):
        kinds += [kind.name for kind in registry.kinds() if kind.relayed]
    found = defaultdict(set)
    for row in fetch_all(_WAITING, {"kinds": array(kinds)}) if kinds else ():
        queue = QUEUE_CONTROL + workers.place_of(row["kind"], row["queue"])[1]
        for name in {queue, row["inner_kind"]}.intersection(controls):
            found[name].add(row["kind"])
    return found


def exists(kind: str, since: datetime, *, paused: bool) -> bool:
    """Whether a call that was due at that time still waits, unless it is stuck for good.

    :param paused: ask for the calls that a pause of their queue or task holds, or for the others
    """
    parameters = {
        "kind": kind,
        "since": since,
        "paused": paused,
        "paused_queues": array(rates.paused_queues()),
        "alive": array({*deployments.served(), *workers.running_deployments()}),
        "blockable_kinds": array(registry.blockable()),
    }
    return bool(execute(_ANY, parameters, indexed=True))
