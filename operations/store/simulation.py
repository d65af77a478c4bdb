"""The statements with which ``operations.testing`` stands in for the dispatcher and the clock."""

import uuid

from operations.store.database import Row, execute, fetch_all

# Locks the rows in one order, because tests may call this from several threads at once.
_SEND_DUE = """
WITH due AS (
    UPDATE operations_operation
    SET sent_at = CASE WHEN kind <> ALL(%(batch_kinds)s::text[]) THEN statement_timestamp() END,
        asleep = false
    WHERE id IN (
        SELECT id FROM operations_operation
        WHERE state = 'pending' AND not_before <= statement_timestamp() AND kind = ANY(%(kinds)s)
        ORDER BY seq FOR NO KEY UPDATE
    )
    RETURNING id, kind, priority, seq, version
)
SELECT id, kind, version FROM due ORDER BY priority DESC, seq
"""


def send_due(kinds: list[str], batch_kinds: list[str]) -> list[Row]:
    """Mark the due calls of ``kinds`` as sent, and return them in their starting order."""
    return fetch_all(_SEND_DUE, {"kinds": kinds, "batch_kinds": batch_kinds})


_SEND_AGAIN = "UPDATE operations_operation SET sent_at = statement_timestamp() WHERE id = %(id)s"


def send_again(id: uuid.UUID) -> None:
    """Mark a call as sent after the simulated death of its worker."""
    execute(_SEND_AGAIN, {"id": id})


_END_WAIT = """
UPDATE operations_operation AS o
SET not_before = statement_timestamp(), due_at = statement_timestamp(),
    sent_at = statement_timestamp(), asleep = false
FROM operations_operation AS old WHERE o.id = %(id)s AND old.id = o.id
RETURNING extract(epoch FROM old.not_before - statement_timestamp())::float AS rest
"""


def end_wait(id: uuid.UUID) -> float:
    """Mark one pending call as due and sent. Return how many seconds it still had to wait."""
    return max(0.0, float(fetch_all(_END_WAIT, {"id": id})[0]["rest"]))


# Simulates the passing of time for the calls that wait for a delay or a sleep. The skipped time
# counts as deferred time, so that a test reaches ``SEKALI_DEFER_LIMIT`` as production would.
_SKIP_AHEAD = """
WITH waiting AS (
    SELECT id, not_before - statement_timestamp() AS rest FROM operations_operation
    WHERE state = 'pending' AND not_before > statement_timestamp()
      AND COALESCE(waiting ->> 'type', 'sleep') = 'sleep'
), jump AS (
    SELECT percentile_disc(0.05) WITHIN GROUP (ORDER BY rest) AS length FROM waiting
), moved AS (
    UPDATE operations_operation AS o
    SET not_before = o.not_before - LEAST(rest, length), due_at = o.due_at - LEAST(rest, length),
        deferred_since = o.deferred_since - LEAST(rest, length),
        expires_at = o.expires_at - LEAST(rest, length)
    FROM waiting, jump WHERE o.id = waiting.id
    RETURNING o.id, o.not_before, o.waiting ->> 'name' AS step
), sleeps AS (
    UPDATE operations_step SET until = moved.not_before
    FROM moved WHERE operation_id = moved.id AND name = moved.step
)
SELECT FROM moved
"""


def skip_ahead() -> bool:
    """Simulate time passing until the next delay or sleep ends. Return whether there was one.

    If many calls are waiting, skip far enough to end the first twentieth of their waits.
    """
    return bool(execute(_SKIP_AHEAD, {}))
