"""Deletes ended calls, or erases their contents. ``housekeeping`` decides which calls."""

import uuid

from operations.store.database import Row, execute

_DELETE = """
DELETE FROM operations_operation AS o WHERE id = ANY(%(ids)s)
  AND NOT EXISTS (SELECT 1 FROM operations_attempt WHERE operation_id = o.id)
  AND NOT EXISTS (SELECT 1 FROM operations_deadletter WHERE operation_id = o.id)
"""


def delete(ids: list[uuid.UUID]) -> int:
    """Delete those of these calls that have no attempts or dead letters left. Return how many."""
    return execute(_DELETE, {"ids": ids})


_ERASE_CONTENTS = """
UPDATE operations_operation
SET payload = CASE WHEN kind LIKE '%%.compensate' THEN payload - 'done_by_hand' ELSE '{}' END,
    precondition = NULL, result = NULL, returned = NULL, request_id = '', traceparent = '',
    error = CASE WHEN error IS NOT NULL THEN '{}'::jsonb END, deferred_why = '',
    progress = NULL, waiting = NULL, validated = NULL, unique_key = NULL,
    rate_key = NULL, captured = NULL, deferred_for = NULL,
    resource = '', version = version + 1
WHERE id IN
"""


def erase_contents(subquery: str, parameters: Row) -> None:
    """Erase the columns of these calls that may hold personal data.

    Each call's ``kind``, state and times stay, for statistics.

    :param subquery: SQL in parentheses that selects the calls' ids, using ``parameters``
    """
    execute(_ERASE_CONTENTS + subquery, parameters)
