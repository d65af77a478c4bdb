"""Tracks the calls that a bulk action (``ReplayRun``) has started, such as by a replay.

The bulk action has an *item* for each selected call or dead letter, and advances in *steps*.
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from operations.definitions import registry
from operations.models import ReplayRun
from operations.operators.bulk_actions.actions import ACTIONS
from operations.operators.bulk_actions.stored import IS_LATER_LETTER, undoes_cancel
from operations.store.claiming import rates
from operations.store.ending.wait_reasons import (
    NEEDS_WORKER_OR_LIMIT,
    NOT_DUE,
    RATE_IS_USED_UP,
    condition,
)
from sekali.database import fetch_tuples


@dataclass(frozen=True)
class Progress:
    """Counts of the calls that a bulk action had in progress.

    :param ended: how many calls have ended since the last step, by the new state of their item
    :param open: how many calls have not ended
    :param queued: how many open calls wait for a worker or a limit, and not for their resource
    :param begun: how many calls have begun an attempt since the last step
    """

    ended: Counter[str] = field(default_factory=Counter)
    open: int = 0
    queued: int = 0
    begun: int = 0


#: Updates each item in progress from the state of its call, and counts the items. An item has
#: failed if its call has a newer dead letter, even a closed one. A refused (``failed``) call counts
#: as a failure after "run again". With the code ``retried`` it is no refusal, since its work goes
#: on in another call.
#:
#: The undo of a cancel doesn't wait for a call whose first attempt is held back by its start time,
#: debounce or rate. Such calls would fill the trial batch, and the others would be restored late.
_FOLLOW = f"""
WITH seen AS (
    SELECT item.id, o.state AS call_state,
        o.state = 'pending' AND {NEEDS_WORKER_OR_LIMIT} AS queued,
        o.started_at > %(last_step)s AS begun,
        CASE
            WHEN EXISTS (SELECT 1 FROM operations_deadletter AS later WHERE {IS_LATER_LETTER})
                THEN 'failed'
            WHEN o.state = 'failed' AND o.error ->> 'code' = 'retried' THEN 'postponed'
            WHEN o.state = ANY(%(failing_states)s::text[]) THEN 'failed'
            WHEN o.state = 'cancelled' THEN 'skipped'
            WHEN o.state = 'failed' THEN 'refused'
            WHEN o.id IS NULL OR o.state = 'done' THEN 'succeeded'
            WHEN o.state = 'pending' AND {condition("blocked")} THEN 'skipped'
            WHEN %(undoes_cancel)s AND o.state = 'pending' AND o.epoch IS NULL
                AND ({NOT_DUE} OR {RATE_IS_USED_UP}) THEN 'postponed'
            WHEN {condition("scheduled")}
                AND o.not_before > statement_timestamp() + interval '10 minutes' THEN 'postponed'
        END AS state
    FROM operations_replayitem AS item LEFT JOIN operations_operation AS o ON o.id = item.operation
    WHERE item.run_id = %(run)s AND item.state = 'in_progress'
), ended AS (
    UPDATE operations_replayitem AS item
    SET state = seen.state, note = CASE
        WHEN call_state = 'cancelled' THEN %(it_is)s || ', but has then expired or been cancelled.'
        WHEN seen.state = 'postponed' THEN CASE WHEN call_state = 'failed'
            THEN 'Its retry runs as another call.' ELSE %(it_is)s || ', and is due later.' END
        WHEN call_state = 'failed' THEN 'It was refused.'
        WHEN seen.state <> 'skipped' THEN ''
        ELSE %(it_is)s || ', but waits for a decision about an earlier dead call.' END
    FROM seen WHERE item.id = seen.id AND seen.state IS NOT NULL
)
SELECT coalesce(state, ''), count(*), count(*) FILTER (WHERE queued), count(*) FILTER (WHERE begun)
FROM seen GROUP BY state
"""


def follow(run: ReplayRun) -> Progress:
    """Update the items whose calls have ended, and count all items that were in progress."""
    if not run.in_progress:
        return Progress()
    action = ACTIONS[run.action]
    held = rates.held(registry.kinds()) if undoes_cancel(run) else {}
    parameters: dict[str, Any] = {
        "run": run.pk,
        "failing_states": list(action.failing_states),
        "it_is": f"It is {action.acted}",
        "last_step": run.advanced_at,
        "blockable_kinds": registry.blockable(),
        "undoes_cancel": undoes_cancel(run),
        "held_by_rate": [kind for kind, seconds in held.items() if math.isfinite(seconds)],
    }
    rows = {state: counts for state, *counts in fetch_tuples(_FOLLOW, parameters)}
    still_open, queued, _ = rows.get("", (0, 0, 0))
    return Progress(
        ended=Counter({state: count for state, (count, *_) in rows.items() if state}),
        open=still_open,
        queued=queued,
        begun=sum(begun for *_, begun in rows.values()),
    )
