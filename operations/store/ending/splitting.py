"""Splits a batch that has failed, so that each half runs as a batch of its own."""

from operations.errors import ClaimLost
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.database import execute
from operations.store.shared_sql import AFTER_DELAY, BATCH_IS_HELD, HALF_A_BATCH, batch_parameters

SPLIT = f"""
UPDATE operations_operation AS o
SET state = 'pending', claimed_by = '', version = version + 1, sent_at = NULL,
    attempts = attempts - 1, batch_limit = {HALF_A_BATCH}, due_at = {AFTER_DELAY},
    not_before = CASE WHEN %(delay)s > 0 THEN {AFTER_DELAY} ELSE not_before END
WHERE {BATCH_IS_HELD}
"""


def split(claim: ClaimedRow, delay: float = 0) -> None:
    """Give the items back, to run in two batches after ``delay`` seconds. No attempt is counted.

    :raises ClaimLost: the claim is lost
    """
    if not execute(SPLIT, {**batch_parameters(claim), "delay": float(delay)}, indexed=True):
        raise ClaimLost(claim.id)
