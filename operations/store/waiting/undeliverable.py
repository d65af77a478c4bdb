"""Makes a dead letter of a call that cannot be delivered to a worker: pending → dead."""

import json
import uuid
from typing import Any, NamedTuple

from operations.formats.choices import Category
from operations.observability.redaction import redact
from operations.observability.signature import signature
from operations.observability.stored_text import MESSAGE_LIMIT, storable
from operations.store.claiming.next_up import wake_on_commit
from operations.store.database import fetch_all
from operations.store.ending import operation_errors
from operations.store.ending.ending_types import Failure
from operations.store.shared_sql import INSERT_DEAD_LETTERS, failure_parameters
from operations.store.waiting.messages import Envelope

_GIVE_UP = f"""
WITH freed AS (
    UPDATE operations_operation AS o
    SET state = 'dead', due_at = NULL, finished_at = statement_timestamp(),
        version = o.version + 1, error = %(error)s::jsonb, unique_key = NULL
    WHERE o.state IS NOT DISTINCT FROM 'pending' AND ({{condition}})
    RETURNING o.id, o.kind, o.resource, o.seq, o.state, o.attempts, o.started_at,
        o.started_at AS last_processed_at
), letter AS (
    {INSERT_DEAD_LETTERS}
)
SELECT resource FROM freed
"""
_IS_SENT = """o.id = (
    SELECT id FROM operations_operation WHERE id = %(id)s AND sent_at IS NOT NULL
    FOR NO KEY UPDATE SKIP LOCKED
)"""


class GivenUp(NamedTuple):
    """How many calls are dead now, and the messages for calls that waited for their resources."""

    dead: int
    woken: list[Envelope]


def failure(error_type: str, message: str) -> Failure:
    cause = Category.UNROUTABLE, error_type, redact(storable(message))[:MESSAGE_LIMIT]
    return Failure(*cause, signature=signature(*cause, ""))


def give_up(condition: str, why: Failure, **parameters: Any) -> GivenUp:
    """Make dead letters of the pending calls that meet an SQL condition on the row ``o``."""
    parameters |= failure_parameters(why) | {"error": json.dumps(operation_errors.of_failure(why))}
    rows = fetch_all(_GIVE_UP.format(condition=condition), parameters, indexed=True)
    return GivenUp(len(rows), wake_on_commit(row["resource"] for row in rows))


def give_up_sent(id: uuid.UUID, why: Failure) -> GivenUp:
    """Make a dead letter of a call that is marked as sent, but whose message can't be published."""
    return give_up(_IS_SENT, why, id=id)
