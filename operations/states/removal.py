"""Removes ended operations, or what they contain. ``housekeeping`` decides which."""

import uuid

from operations.database import Row, execute

_DELETE = """
DELETE FROM operations_operation AS o WHERE id = ANY(%(ids)s)
  AND NOT EXISTS (SELECT 1 FROM operations_attempt WHERE operation_id = o.id)
  AND NOT EXISTS (SELECT 1 FROM operations_deadletter WHERE operation_id = o.id)
"""


def delete(ids: list[uuid.UUID]) -> int:
    """Delete those operations whose attempts and dead letters are gone, and return how many."""
    return execute(_DELETE, {"ids": ids})


_ERASE_CONTENTS = """
UPDATE operations_operation
SET payload = CASE WHEN kind LIKE '%%.compensate' THEN payload - 'done_by_hand' ELSE '{}' END,
    precondition = NULL, result = NULL, returned = NULL, request_id = '', traceparent = '',
    error = CASE WHEN error IS NOT NULL THEN '{}'::jsonb END, deferred_why = '',
    progress = NULL, waiting = NULL, validated = NULL, unique_key = NULL,
    rate_key = NULL, captured = NULL,
    resource = '', version = version + 1
WHERE id IN
"""


def erase_contents(subquery: str, parameters: Row) -> None:
    """Erase all that operations may say about a person. Kind, state and times stay for statistics.

    :param subquery: SQL in parentheses that selects their ids, and takes the parameters
    """
    execute(_ERASE_CONTENTS + subquery, parameters)
