"""What operations know about a person: show it, or erase it."""

import uuid
from typing import Any

from operations.database import fetch_all
from operations.housekeeping.personal_text import ERASED
from operations.models.stored_response import PUBLIC_ID
from operations.states import dependency_names, removal
from sekali import hidden_text
from sekali.database import sql_cursor
from sekali.routing import primary_users

#: Compensations have no owner, and so neither has what follows from them.
_WITHOUT_OWNER = """
WITH RECURSIVE link AS MATERIALIZED (
    SELECT o.id, CASE WHEN kind LIKE '%%.compensate' THEN payload ->> 'operation'
        ELSE COALESCE(step.operation_id::text, captured #>> '{(failure),operation}') END AS origin
    FROM operations_operation AS o LEFT JOIN operations_step AS step ON step.id = o.parent_step
    WHERE owner_id IS NULL
      AND (parent_step IS NOT NULL OR kind LIKE '%%.compensate' OR kind LIKE '%%.on_failure')
), found AS (
    SELECT id FROM link
    WHERE origin IN (SELECT id::text FROM operations_operation WHERE owner_id = %(owner)s)
    UNION SELECT link.id FROM link JOIN found ON link.origin = found.id::text
)
SELECT id FROM found
"""
_THEIRS = """(
    SELECT id FROM operations_operation WHERE owner_id = %(owner)s
    UNION ALL SELECT unnest(%(without_owner)s::uuid[])
)"""

_OPEN = f"""
SELECT count(*) FROM operations_operation
WHERE id IN {_THEIRS} AND (
    state IN ('pending', 'running', 'dead')
    OR id IN (SELECT operation_id FROM operations_unreportedsuccess WHERE due_at IS NOT NULL)
)
"""

#: A request without a transaction that is running, or whose outcome nobody has decided. Without its
#: row, a repeat would run the view again. The rows of 0.10.0 have no method, and no ``non_atomic``.
IS_OPEN_REQUEST = """(
    (non_atomic OR method IS NULL) AND (status IS NULL OR status >= 500) AND checked_at IS NULL
)"""
_OPEN_REQUESTS = f"""
SELECT {PUBLIC_ID} AS id FROM operations_storedresponse
WHERE owner = %(owner)s AND {IS_OPEN_REQUEST} ORDER BY created_at
"""

#: Empties a row's message, and a message that an earlier release has stored as a dependency's name.
_NO_MESSAGE = f"""message = '', dependency = CASE
    WHEN dependency ~ '{hidden_text.CODE}' OR dependency = ANY(%(declared)s::text[])
    THEN dependency ELSE '' END"""

#: Each takes a subquery that selects the calls.
_EMPTY_CALLS = (
    *(
        f"DELETE FROM operations_{table} WHERE operation_id IN {{}}"
        for table in ("step", "signal", "attemptlog")
    ),
    f"""
    UPDATE operations_attempt SET {_NO_MESSAGE}, details = NULL, error_type = CASE
        WHEN outcome = 'refused' AND error_type !~ '{hidden_text.CODE}'
        THEN 'Refused' ELSE error_type END
    WHERE operation_id IN {{}}
    """,
    f"""
    UPDATE operations_deadletter
    SET {_NO_MESSAGE}, traceback = '', idempotency_key = '', reason = '', replaced_payload = NULL
    WHERE operation_id IN {{}}
    """,
    # A new payload for a dead letter.
    """
    UPDATE operations_replayrun SET payload = NULL
    WHERE payload IS NOT NULL AND id IN (
        SELECT run_id FROM operations_replayitem WHERE operation IN {}
    )
    """,
)

_ERASE = (
    f"DELETE FROM operations_idempotencyrecord WHERE operation_id IN {_THEIRS}",
    # A group shows the message of its newest dead letter.
    f"""
    UPDATE operations_lettergroup SET {_NO_MESSAGE} WHERE signature IN (
        SELECT signature FROM operations_deadletter WHERE operation_id IN {_THEIRS}
    )
    """,
    # The name that an operator looked for.
    """
    UPDATE operations_replayrun SET filter = filter || '{"owner": ""}'
    WHERE filter ->> 'owner' = %(username)s
    """,
    "DELETE FROM operations_apitoken WHERE user_id = %(owner)s",
    f"""
    UPDATE operations_storedresponse
    SET path = '{ERASED}', scope = CASE WHEN scope <> '' THEN '{ERASED}' ELSE scope END
    WHERE owner = %(owner_text)s AND {IS_OPEN_REQUEST}
    """,
    f"DELETE FROM operations_storedresponse WHERE owner = %(owner_text)s AND NOT {IS_OPEN_REQUEST}",
    "DELETE FROM operations_storedschedule WHERE owner_id = %(owner)s",
)

_COUNT = f"""
SELECT (SELECT count(*) FROM {_THEIRS} AS theirs) AS call,
    (SELECT count(*) FROM operations_storedresponse
     WHERE owner = %(owner)s::text AND NOT {IS_OPEN_REQUEST}) AS request,
    (SELECT count(*) FROM operations_storedschedule WHERE owner_id = %(owner)s) AS schedule,
    (SELECT count(*) FROM operations_apitoken WHERE user_id = %(owner)s) AS token,
    (SELECT count(*) FROM operations_operation WHERE owner_id IS NULL)
        - cardinality(%(without_owner)s::uuid[]) AS unowned_calls,
    (SELECT count(*) FROM operations_storedresponse WHERE owner = '') AS unowned_requests
"""

_EXPORT = """
SELECT o.id, o.kind, o.state, o.payload, o.result, o.error, o.created_at, o.finished_at,
    r.key AS idempotency_key, o.progress::json, o.captured,
    (SELECT json_object_agg(name, result::json ORDER BY id) FROM operations_step
     WHERE operation_id = o.id AND type <> 'error') AS steps,
    (SELECT json_object_agg(name, value::json ORDER BY id) FROM operations_signal
     WHERE operation_id = o.id) AS signals
FROM operations_operation AS o
LEFT JOIN operations_idempotencyrecord AS r ON r.operation_id = o.id
WHERE o.owner_id = %(owner)s ORDER BY o.seq
"""
_EXPORT_TOKENS = """
SELECT name, created_at, expires_at, revoked_at FROM operations_apitoken
WHERE user_id = %(owner)s ORDER BY id
"""
#: A body is only a short-lived copy of what the user has received, and may contain a secret.
_EXPORT_REQUESTS = """
SELECT key, scope, caller, method, path, status, messages::json, calls, created_at,
    repeats, repeated_at
FROM operations_storedresponse WHERE owner = %(owner)s ORDER BY created_at
"""
_EXPORT_SCHEDULES = """
SELECT name, kind, cron, timezone, every, scope, payload, captured FROM operations_storedschedule
WHERE owner_id = %(owner)s ORDER BY id
"""


def _operations_of(owner: int) -> dict[str, Any]:
    rows = fetch_all(_WITHOUT_OWNER, {"owner": owner})
    return {"owner": owner, "without_owner": [row["id"] for row in rows]}


def unsettled(owner: int) -> int:
    """How many operations of a user a worker or an operator will still continue."""
    with sql_cursor() as cursor:
        cursor.execute(_OPEN, _operations_of(owner))
        return int(cursor.fetchone()[0])


def open_requests(owner: int) -> list[uuid.UUID]:
    """The public ids of a user's requests that keep their keys through an erasure."""
    return [row["id"] for row in fetch_all(_OPEN_REQUESTS, {"owner": str(owner)})]


def erase(owner: int) -> None:
    """Empty a user's ended operations, and delete their keys, responses, tokens and schedules."""
    username = primary_users().get(pk=owner).get_username()
    parameters = {**_operations_of(owner), "username": username, "owner_text": str(owner)}
    parameters["declared"] = list(dependency_names.declared())
    with sql_cursor() as cursor:
        for statement in _ERASE:
            cursor.execute(statement, parameters)
    empty_calls(_THEIRS, parameters)


def empty_calls(subquery: str, parameters: dict[str, Any]) -> None:
    """Erase what ended calls and their histories contain. Their keys stay.

    :param subquery: SQL in parentheses that selects their ids, and takes the parameters
    """
    parameters = parameters | {"declared": list(dependency_names.declared())}
    with sql_cursor() as cursor:
        for statement in _EMPTY_CALLS:
            cursor.execute(statement.format(subquery), parameters)
    removal.erase_contents(subquery, parameters)


def count(owner: int) -> dict[str, int]:
    """Count the user's rows by their noun, and the calls and requests that belong to no user."""
    (counts,) = fetch_all(_COUNT, _operations_of(owner))
    return counts


def export(owner: int) -> list[dict[str, Any]]:
    """The operations of a user, oldest first."""
    return fetch_all(_EXPORT, {"owner": owner})


def export_requests(owner: int) -> list[dict[str, Any]]:
    """The user's requests to ``@idempotent`` views, without the bodies of their responses."""
    return fetch_all(_EXPORT_REQUESTS, {"owner": str(owner)})


def export_schedules(owner: int) -> list[dict[str, Any]]:
    """The stored schedules of a user."""
    return fetch_all(_EXPORT_SCHEDULES, {"owner": owner})


def export_tokens(owner: int) -> list[dict[str, Any]]:
    """The tokens of a user, without their secrets, which are not stored."""
    return fetch_all(_EXPORT_TOKENS, {"owner": owner})
