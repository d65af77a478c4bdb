"""Exports or erases the data that Sekali has stored for one user."""

import uuid
from typing import Any

from operations.definitions import registry, step_secrets
from operations.definitions.hidden import Filter
from operations.formats.stored_call import StoredCall
from operations.formats.stored_notes import ReportedState
from operations.models.stored_response import PUBLIC_ID
from operations.operators.erasure.personal_text import ERASED
from operations.store.database import fetch_all
from operations.store.ended import removal
from operations.store.ending import dependency_names
from sekali import hidden_text, tenants
from sekali.database import sql_cursor
from sekali.routing import primary_users

#: If each tenant has its own table of users, the same id in another tenant is another person.
_IS_OF_TENANT = "starts_with(COALESCE(scope, '') || '/', %(tenant)s::text || '/') IS NOT FALSE"
#: SQL for whether a call, an idempotency key or a schedule is the user's.
IS_USERS = f"owner_id = %(owner)s AND {_IS_OF_TENANT}"
IS_USERS_REQUEST = f"owner = %(owner_text)s AND {_IS_OF_TENANT}"
#: A token of the public schema has no tenant, whatever middleware calls that schema.
IS_ISSUED_TO_USER = """user_id = %(owner)s AND (
    %(tenant)s::text IS NULL
    OR COALESCE(tenant, '') = CASE WHEN %(schema)s = '' THEN '' ELSE %(tenant)s::text END
)"""

#: Finds the calls that stem from the user's calls but have no owner. Those are compensations, and
#: the child calls and ``on_failure`` calls that follow from them.
_WITHOUT_OWNER = f"""
WITH RECURSIVE link AS MATERIALIZED (
    SELECT o.id, CASE WHEN kind LIKE '%%.compensate' THEN payload ->> 'operation'
        ELSE COALESCE(step.operation_id::text, captured #>> '{{(failure),operation}}') END AS origin
    FROM operations_operation AS o LEFT JOIN operations_step AS step ON step.id = o.parent_step
    WHERE owner_id IS NULL
      AND (parent_step IS NOT NULL OR kind LIKE '%%.compensate' OR kind LIKE '%%.on_failure')
), found AS (
    SELECT id FROM link
    WHERE origin IN (SELECT id::text FROM operations_operation WHERE {IS_USERS})
    UNION SELECT link.id FROM link JOIN found ON link.origin = found.id::text
)
SELECT id FROM found
"""
_THEIRS = f"""(
    SELECT id FROM operations_operation WHERE {IS_USERS}
    UNION ALL SELECT unnest(%(without_owner)s::uuid[])
)"""

_OPEN = f"""
SELECT count(*) FROM operations_operation
WHERE id IN {_THEIRS} AND (
    state IN ('pending', 'running', 'dead')
    OR id IN (SELECT operation_id FROM operations_unreportedsuccess WHERE due_at IS NOT NULL)
)
"""

#: SQL for whether a non-atomic request is still running, or has an unknown outcome that nobody has
#: checked. Such a row must stay, or a duplicate request would run the view again. A row with
#: neither ``method`` nor ``non_atomic`` counts as non-atomic.
IS_OPEN_REQUEST = """(
    (non_atomic OR method IS NULL) AND (status IS NULL OR status >= 500) AND checked_at IS NULL
)"""
_OPEN_REQUESTS = f"""
SELECT {PUBLIC_ID} AS id FROM operations_storedresponse
WHERE {IS_USERS_REQUEST} AND {IS_OPEN_REQUEST} ORDER BY created_at
"""

#: Empties a row's message, and a message that is stored as a dependency's name.
_NO_MESSAGE = f"message = '', dependency = {dependency_names.NAME_IN_COLUMN}"

#: The statements that erase the personal data of calls. In each, ``{}`` stands for a subquery that
#: selects the calls' ids.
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
    # A replay may carry an edited payload for the call's dead letter.
    """
    UPDATE operations_replayrun SET payload = NULL
    WHERE payload IS NOT NULL AND id IN (
        SELECT run_id FROM operations_replayitem WHERE operation IN {}
    )
    """,
)

_ERASE = (
    f"DELETE FROM operations_idempotencyrecord WHERE operation_id IN {_THEIRS}",
    # Clear the message of each affected group of dead letters, which copies that of its newest one.
    f"""
    UPDATE operations_lettergroup SET {_NO_MESSAGE} WHERE signature IN (
        SELECT signature FROM operations_deadletter WHERE operation_id IN {_THEIRS}
    )
    """,
    # Remove the username from the filters of bulk actions.
    """
    UPDATE operations_replayrun SET filter = filter || '{"owner": ""}'
    WHERE filter ->> 'owner' = %(username)s
    """,
    f"DELETE FROM operations_apitoken WHERE {IS_ISSUED_TO_USER}",
    f"""
    UPDATE operations_storedresponse
    SET path = '{ERASED}', scope = CASE
        WHEN scope <> '' THEN concat(%(tenant)s::text || '/', '{ERASED}') ELSE scope END
    WHERE {IS_USERS_REQUEST} AND {IS_OPEN_REQUEST}
    """,
    f"DELETE FROM operations_storedresponse WHERE {IS_USERS_REQUEST} AND NOT {IS_OPEN_REQUEST}",
    f"DELETE FROM operations_storedschedule WHERE {IS_USERS}",
)

_COUNT = f"""
SELECT (SELECT count(*) FROM {_THEIRS} AS theirs) AS call,
    (SELECT count(*) FROM operations_storedresponse
     WHERE {IS_USERS_REQUEST} AND NOT {IS_OPEN_REQUEST}) AS request,
    (SELECT count(*) FROM operations_storedschedule WHERE {IS_USERS}) AS schedule,
    (SELECT count(*) FROM operations_apitoken WHERE {IS_ISSUED_TO_USER}) AS token,
    (SELECT count(*) FROM operations_operation WHERE owner_id IS NULL)
        - cardinality(%(without_owner)s::uuid[]) AS unowned_calls,
    (SELECT count(*) FROM operations_storedresponse WHERE owner = '') AS unowned_requests
"""

_EXPORT = f"""
SELECT o.id, o.kind, o.state, o.payload, o.result, o.error, o.created_at, o.finished_at,
    r.key AS idempotency_key, o.progress::json, o.captured, o.validated,
    (SELECT json_object_agg(name, result::json ORDER BY id) FROM operations_step
     WHERE operation_id = o.id AND type <> 'error') AS steps,
    (SELECT json_object_agg(name, value::json ORDER BY id) FROM operations_signal
     WHERE operation_id = o.id) AS signals
FROM operations_operation AS o
LEFT JOIN operations_idempotencyrecord AS r ON r.operation_id = o.id
WHERE o.id IN (SELECT id FROM operations_operation WHERE {IS_USERS}) ORDER BY o.seq
"""
_EXPORT_TOKENS = f"""
SELECT name, created_at, expires_at, revoked_at FROM operations_apitoken
WHERE {IS_ISSUED_TO_USER} ORDER BY id
"""
#: Exports requests without their response bodies. A body is only a short-lived copy of what the
#: user has received, and may contain a secret.
_EXPORT_REQUESTS = f"""
SELECT key, scope, caller, method, path, status, messages::json, calls, created_at,
    repeats, repeated_at
FROM operations_storedresponse WHERE {IS_USERS_REQUEST} ORDER BY created_at
"""
_EXPORT_SCHEDULES = f"""
SELECT name, kind, cron, timezone, every, scope, payload, captured FROM operations_storedschedule
WHERE {IS_USERS} ORDER BY id
"""


def parameters_for(owner: Any) -> dict[str, Any]:
    """Return the parameters of :data:`IS_USERS` and the like."""
    return {
        "owner": owner,
        "owner_text": None if owner is None else str(owner),
        "tenant": tenants.of_users(),
        "schema": tenants.schema(),
    }


def _operations_of(owner: int) -> dict[str, Any]:
    rows = fetch_all(_WITHOUT_OWNER, parameters_for(owner))
    return {**parameters_for(owner), "without_owner": [row["id"] for row in rows]}


def unsettled(owner: int) -> int:
    """Return how many of a user's calls a worker or an operator has yet to finish."""
    return int(fetch_all(_OPEN, _operations_of(owner))[0]["count"])


def open_requests(owner: int) -> list[uuid.UUID]:
    """Return the public ids of the user's requests that match :data:`IS_OPEN_REQUEST`.

    An erasure leaves their idempotency keys in place.
    """
    return [row["id"] for row in fetch_all(_OPEN_REQUESTS, parameters_for(owner))]


def erase(owner: int) -> None:
    """Empty a user's ended calls, and delete the user's other rows.

    Those are idempotency keys, stored responses, API tokens and schedules.
    """
    username = primary_users().get(pk=owner).get_username()
    parameters = {**_operations_of(owner), "username": username}
    parameters["declared"] = list(dependency_names.declared())
    with sql_cursor() as cursor:
        for statement in _ERASE:
            cursor.execute(statement, parameters)
    empty_calls(_THEIRS, parameters)


def empty_calls(subquery: str, parameters: dict[str, Any]) -> None:
    """Erase the contents and the history of ended calls. Their idempotency keys stay.

    :param subquery: SQL in parentheses that selects the calls' ids, and takes ``parameters``
    """
    parameters = parameters | {"declared": list(dependency_names.declared())}
    with sql_cursor() as cursor:
        for statement in _EMPTY_CALLS:
            cursor.execute(statement.format(subquery), parameters)
    removal.erase_contents(subquery, parameters)


def count(owner: int) -> dict[str, int]:
    """Return the user's counts under ``call``, ``request``, ``schedule`` and ``token``.

    ``unowned_calls`` and ``unowned_requests`` count the rows that belong to no user.
    """
    (counts,) = fetch_all(_COUNT, _operations_of(owner))
    return counts


def export(owner: int) -> list[dict[str, Any]]:
    """Return a user's calls, oldest first, without secrets, which may be the project's."""
    calls = fetch_all(_EXPORT, parameters_for(owner))
    for call in calls:
        kind, payload, validated = (
            registry.find(call["kind"]),
            call["payload"],
            call.pop("validated"),
        )
        if kind and not (kind.task and StoredCall(payload).is_erased):
            call["payload"] = Filter(kind, payload, validated).payload(personal=True)
        else:  # that filter would hide every argument
            call["payload"] = Filter.of(None).data(payload)
        call["result"] = Filter.of(None).data(call["result"])
        call["progress"] = call["progress"] and ReportedState.removed_from(call["progress"])
        for values in filter(None, (call["steps"], call["signals"])):
            values.update({name: step_secrets.for_export(each) for name, each in values.items()})
    return calls


def export_requests(owner: int) -> list[dict[str, Any]]:
    """Return a user's requests to ``@idempotent`` views, without the response bodies."""
    return fetch_all(_EXPORT_REQUESTS, parameters_for(owner))


def export_schedules(owner: int) -> list[dict[str, Any]]:
    return fetch_all(_EXPORT_SCHEDULES, parameters_for(owner))


def export_tokens(owner: int) -> list[dict[str, Any]]:
    """Return a user's API tokens, without their secrets, which are not stored."""
    return fetch_all(_EXPORT_TOKENS, parameters_for(owner))
