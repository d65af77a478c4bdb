"""Discards dead letters that no operator has decided about in time: dead → cancelled."""

from collections.abc import Iterator, Mapping
from datetime import timedelta

from operations.store.claiming.next_up import wake_on_commit
from operations.store.database import fetch_all
from operations.store.ending import operation_errors
from operations.store.shared_sql import KEEP_KEYS

#: The most dead letters that one statement discards.
BATCH = 1_000
_DISCARDED = operation_errors.after_discard(
    "The operation could not be completed, and nobody has reviewed it in time."
)

#: Discards a batch of old dead letters, and cancels their calls. A dead letter that waits in a bulk
#: action is skipped, because an operator has decided about it.
_DISCARD = f"""
WITH letter AS (
    UPDATE operations_deadletter
    SET state = 'discarded', decided_at = statement_timestamp(), reason = %(reason)s
    WHERE id = ANY(ARRAY(
        SELECT id FROM operations_deadletter AS aged
        WHERE state = 'open' AND id > %(after)s AND operation_id IS NOT NULL
          AND created_at < statement_timestamp()
            - (%(ages)s::interval[])[array_position(%(kinds)s::text[], kind::text)]
          AND NOT EXISTS (
            SELECT FROM operations_replayitem AS item
            JOIN operations_replayrun AS run ON run.id = item.run_id
            WHERE item.letter = aged.id AND item.state = 'waiting' AND run.finished_at IS NULL
          )
        ORDER BY id LIMIT %(batch)s FOR NO KEY UPDATE SKIP LOCKED
    ))
    RETURNING id, operation_id
), freed AS (
    UPDATE operations_operation AS o
    SET state = 'cancelled', version = version + 1, finished_at = statement_timestamp(),
        error = {_DISCARDED}
    FROM letter WHERE o.id = letter.operation_id AND o.state IS NOT DISTINCT FROM 'dead'
    RETURNING o.id, o.state, o.created_at, o.kind, o.resource, letter.id AS letter
), kept_key AS (
    {KEEP_KEYS}
)
SELECT letter, kind, resource FROM freed ORDER BY letter
"""


def discard(
    ages: Mapping[str, timedelta], *, key_retention: timedelta, reason: str
) -> Iterator[list[str]]:
    """Discard the open dead letters that are too old, in batches.

    For each batch, yield a list with the ``kind`` of each discarded dead letter.

    :param ages: the age limit for each task or operation, none of which may have a compensation
    """
    parameters = {"kinds": list(ages), "ages": list(ages.values()), "after": 0, "batch": BATCH}
    parameters |= {"retention": key_retention, "reason": reason}
    while rows := fetch_all(_DISCARD, parameters):
        wake_on_commit(sorted({row["resource"] for row in rows}))
        yield [row["kind"] for row in rows]
        parameters["after"] = rows[-1]["letter"]
