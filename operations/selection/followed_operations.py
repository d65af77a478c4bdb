"""What becomes of the operations that a replay run has started."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from operations.kinds import registry
from operations.models import ReplayRun
from operations.selection.actions import ACTIONS
from operations.selection.stored import IS_LATER_LETTER
from operations.states.shared_sql import BLOCKED_BY_DEAD, IS_READY, START_ORDER
from sekali.database import sql_cursor

#: The note of an item whose new call is due much later. The run has done its part.
SCHEDULED = "It is scheduled again."


@dataclass(frozen=True)
class Progress:
    """
    :param ended: how many have ended since the last step of the run, by the new state of the item
    :param open: how many have not ended
    :param queued: of these, how many wait for a worker or a limit, and not for their resource
    :param begun: attempts that have begun since the last step
    :param scheduled: of those that count as succeeded, how many have yet to run at their time
    """

    ended: Counter[str] = field(default_factory=Counter)
    open: int = 0
    queued: int = 0
    begun: int = 0
    scheduled: int = 0


#: An operation that has a later dead letter is dead again, whatever was decided about that since.
#: Ending as ``failed`` settles a dead letter, but is no success for what has been run again.
_FOLLOW = f"""
WITH seen AS (
    SELECT item.id, o.asleep, o.state = 'cancelled' AS is_cancelled,
        o.state = 'pending' AS is_pending,
        o.state = 'pending' AND NOT o.parked AND (
            o.sent_at IS NOT NULL OR o.throttled IS TRUE
            OR GREATEST(o.due_at, o.not_before) <= statement_timestamp()
        ) AND (o.resource = '' OR o.id = (
            SELECT id FROM operations_operation
            WHERE resource = o.resource AND resource <> '' AND {IS_READY}
            ORDER BY {START_ORDER} LIMIT 1
        )) AS queued,
        o.started_at > %(last_step)s AS begun,
        CASE
            WHEN EXISTS (SELECT 1 FROM operations_deadletter AS later WHERE {IS_LATER_LETTER})
                THEN 'failed'
            WHEN o.state = ANY(%(failing_states)s::text[]) THEN 'failed'
            WHEN o.state = 'cancelled' THEN 'skipped'
            WHEN o.id IS NULL OR o.state IN ('done', 'failed') THEN 'succeeded'
            WHEN o.state = 'pending' AND {BLOCKED_BY_DEAD} THEN 'skipped'
            WHEN o.asleep AND o.not_before > statement_timestamp() + interval '10 minutes'
                THEN CASE WHEN o.epoch IS NULL AND o.run_after IS NOT NULL
                    THEN 'succeeded' ELSE 'skipped' END
        END AS state
    FROM operations_replayitem AS item LEFT JOIN operations_operation AS o ON o.id = item.operation
    WHERE item.run_id = %(run)s AND item.state = 'in_progress'
), ended AS (
    UPDATE operations_replayitem AS item
    SET state = seen.state, note = CASE
        WHEN seen.is_cancelled THEN %(it_is)s || ', but has then expired or been cancelled.'
        WHEN seen.state = 'succeeded' AND seen.is_pending THEN %(scheduled)s
        WHEN seen.state <> 'skipped' THEN ''
        WHEN seen.asleep THEN %(it_is)s || ', and now in a long wait that the run does not follow.'
        ELSE %(it_is)s || ', but waits for a decision about an earlier dead operation.' END
    FROM seen WHERE item.id = seen.id AND seen.state IS NOT NULL
)
SELECT coalesce(state, ''), count(*), count(*) FILTER (WHERE is_pending),
    count(*) FILTER (WHERE queued), count(*) FILTER (WHERE begun)
FROM seen GROUP BY state
"""


def follow(run: ReplayRun) -> Progress:
    """Mark the items whose operations have ended, and count all that were in progress."""
    if not run.in_progress:
        return Progress()
    action = ACTIONS[run.action]
    parameters: dict[str, Any] = {
        "run": run.pk,
        "failing_states": list(action.failing_states),
        "it_is": f"It is {action.acted}",
        "scheduled": SCHEDULED,
        "last_step": run.advanced_at,
        "blockable_kinds": registry.blockable(),
    }
    with sql_cursor() as cursor:
        cursor.execute(_FOLLOW, parameters)
        rows = {state: counts for state, *counts in cursor.fetchall()}
    still_open, _, queued, _ = rows.get("", (0, 0, 0, 0))
    _, scheduled, _, _ = rows.get("succeeded", (0, 0, 0, 0))
    return Progress(
        ended=Counter({state: count for state, (count, *_) in rows.items() if state}),
        open=still_open,
        queued=queued,
        begun=sum(begun for *_, begun in rows.values()),
        scheduled=scheduled,
    )
