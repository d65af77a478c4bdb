"""Lets the tasks and operations that share a dependency's rate take turns.

Otherwise the one whose workers are quickest would get every start. A task that finds no room joins
a line, and leaves the line when one of its calls starts. ``operations_room()`` keeps one start free
for each task that is ahead of the one that asks.

A task is *late* if it doesn't use its start, because its queue is slow or has no worker. One start
is kept for all late tasks together, and none if that would be more than a quarter of the rate.
"""

from typing import Any

from operations.store.database import execute
from operations.store.shared_sql import IS_DUE, ROOM_OF_KEY

#: Seconds for which a free start waits for a task, before that task is late.
PATIENCE = 3
#: Seconds after which a late task that still finds no room gets that time again.
SECOND_CHANCE = 30

_JOIN = f"""
INSERT INTO operations_rateturn AS turn (kind, key, taker, due_by, until)
SELECT %(rate_of)s, key, %(taker)s,
    lapses_at + interval '{PATIENCE} s', lapses_at + interval '5 min'
FROM unnest(%(keys)s::text[]) AS key, {ROOM_OF_KEY}
WHERE room <= 0 AND NOT is_held AND (%(keyed)s OR (
    SELECT true FROM operations_operation WHERE kind = %(taker)s AND NOT parked AND {IS_DUE}
    ORDER BY priority * -1 LIMIT 1
)) AND NOT EXISTS (SELECT FROM operations_kindcontrol WHERE kind = %(taker)s AND paused)
ORDER BY key
ON CONFLICT (kind, key, taker) DO UPDATE SET due_by = excluded.due_by, until = excluded.until
WHERE turn.due_by <> excluded.due_by AND statement_timestamp()
    NOT BETWEEN turn.due_by AND turn.due_by + interval '{SECOND_CHANCE} s'
"""


def join(rate: dict[str, Any], keys: list[str]) -> None:
    """Put a task or operation in line for those of these keys at which it finds no room.

    Call this outside a transaction, because claims wait for the rows.

    :param rate: the result of ``rates.rate_parameters``
    """
    if keys and rate["taker"] and rate["period"]:
        execute(_JOIN, {**rate, "keys": keys}, indexed=True)
