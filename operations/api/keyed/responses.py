"""Takes a key, stores its response, and gives that response to a repeat."""

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC
from typing import Any
from uuid import UUID

import psycopg
from django.db import OperationalError, connection
from psycopg.errors import SerializationFailure
from rest_framework.response import Response

from operations.api import idempotency_key
from operations.api.keyed.identity import Identity
from operations.database import array
from operations.http.problem import ApiProblem
from operations.models import StoredResponse
from operations.observability import logs
from sekali.conf import conf
from sekali.database import sql_cursor

log = logs.get_logger(__name__)

#: The bytes of the largest body that is stored.
BODY_LIMIT = 2**20
REPLAYED = "Idempotent-Replayed"

# The primary key decides between two requests. The lock only spares the second one the wait for
# the first one's transaction, and it ends with that transaction, so it works behind PgBouncer.
_TAKE = """
INSERT INTO operations_storedresponse (id, key, owner, fingerprint, created_at, expires_at)
SELECT %s, %s, %s, %s, statement_timestamp(), statement_timestamp() + make_interval(secs => %s)
WHERE pg_try_advisory_xact_lock(%s) ON CONFLICT DO NOTHING
"""
_STORE = """
UPDATE operations_storedresponse SET status = %s, headers = %s, body = %b, calls = %s WHERE id = %s
"""
_SET_CALLS = "UPDATE operations_storedresponse SET calls = %s WHERE id = %s"
_SET_FINGERPRINT = "UPDATE operations_storedresponse SET fingerprint = %s WHERE id = %s"
_FREE = "DELETE FROM operations_storedresponse WHERE id = %s"


def take(
    identity: Identity, fingerprint: str, final_fingerprint: Callable[[], str] | None
) -> StoredResponse | None:
    """Take a new key and return None, or return the response of a known one.

    :param final_fingerprint: computes what a request with a large body stores once it succeeds
    :raises ApiProblem: the key is in use, and has no response for this request
    """
    lock = int.from_bytes(identity.id.bytes[:8], signed=True)
    try:
        if _execute(_TAKE, *identity, fingerprint, conf.SEKALI_KEY_RETENTION, lock):
            return None
    except OperationalError as error:
        # Above READ COMMITTED, the first request has committed after this one's snapshot.
        if isinstance(error.__cause__, SerializationFailure):
            raise _in_progress("is still running") from error
        raise
    first = StoredResponse.objects.filter(pk=identity.id).first()
    if first is None:
        raise _in_progress("is still running")
    if final_fingerprint and first.fingerprint != fingerprint:
        fingerprint = final_fingerprint()
    if first.fingerprint != fingerprint:
        raise idempotency_key.reused()
    if first.body is None:
        raise _without_response(first)
    return first


def _in_progress(state: str, **extra: Any) -> ApiProblem:
    detail = f"The first request with this key {state}. Send it again later."
    return ApiProblem(409, "request_in_progress", detail, headers={"Retry-After": "1"}, **extra)


def _without_response(first: StoredResponse) -> ApiProblem:
    if first.status is None:
        began = first.created_at.astimezone(UTC).isoformat(timespec="seconds")
        return _in_progress(f"began at {began}, and is running or was lost", started_at=began)
    if first.status >= 500:
        detail = "The first request with this key failed, and may have had effects. Check them."
        return ApiProblem(409, "outcome_unknown", detail)
    detail = (
        f"The first request with this key succeeded with status {first.status}, but its response "
        "was streamed or too large to store."
    )
    return ApiProblem(409, "response_not_stored", detail)


def store(id: UUID, response: Any, calls: Iterable[UUID]) -> None:
    """Store a rendered response, without its cookies."""
    if response.streaming or len(body := response.content) > BODY_LIMIT:
        reason = "It is streamed or larger than 1 MiB, so a repeat gets 409."
        log.warning("response_not_stored", extra={"reason": reason})
        store_status(id, response.status_code, calls)
        return
    headers = [header for header in response.items() if header[0].lower() != "set-cookie"]
    # Django's cursor would show the body to query logs and toolbars, and send it as text.
    with connection.wrap_database_errors, sql_cursor() as wrapper:
        wrapper.db.validate_no_broken_transaction()
        values = response.status_code, json.dumps(headers), body, array(calls), id
        psycopg.Cursor(wrapper.db.connection).execute(_STORE, values, prepare=False).close()


def store_status(id: UUID, status: int, calls: Iterable[UUID]) -> None:
    """Store how a request has ended whose response cannot be repeated."""
    _execute(_STORE, status, None, None, array(calls), id)


def store_fingerprint(id: UUID, fingerprint: str) -> None:
    _execute(_SET_FINGERPRINT, fingerprint, id)


def store_calls(id: UUID, calls: Iterable[UUID]) -> None:
    _execute(_SET_CALLS, array(calls), id)


def free(id: UUID) -> None:
    """Leave the key unused, so that the client can correct its request."""
    _execute(_FREE, id)


def _execute(sql: str, *values: Any) -> int:
    with sql_cursor() as cursor:
        cursor.execute(sql, values)
        return int(cursor.rowcount)


def replay(first: StoredResponse, view: Any) -> Any:
    """Return the stored response, with the attributes that tests and middleware expect of DRF's."""
    response: Any = Response(status=first.status)
    response.content = bytes(first.body or b"")
    del response["Content-Type"]
    for name, value in first.headers or ():
        response[name] = value
    response[REPLAYED] = "true"
    if "json" in response.get("Content-Type", ""):
        with suppress(ValueError):
            response.data = json.loads(response.content)
    response.accepted_renderer = getattr(view.request, "accepted_renderer", None)
    response.accepted_media_type = getattr(view.request, "accepted_media_type", None)
    response.renderer_context = view.get_renderer_context()
    return response
