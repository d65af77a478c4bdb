"""Accepts operations without the API."""

import secrets
import uuid
from typing import Any, Literal

from django.contrib.auth import get_user_model
from django.db import connection
from uuid_utils.compat import uuid7

from operations.calling.submission import Submission
from operations.definitions import payload, registry
from operations.definitions.encoding import plain
from operations.definitions.fingerprint import FINGERPRINT_VERSION, digest, essential
from operations.engine.broker import get_broker
from operations.store.accepting import acceptance
from operations.store.controls.audit import Author
from operations.store.waiting.messages import Envelope


def owner(name: str = "tester") -> int:
    """The id of the user with this name, who is created if necessary."""
    with connection.cursor() as cursor:  # the ORM would take longer than the rest of accept()
        cursor.execute("SELECT id FROM auth_user WHERE username = %s", [name])
        if found := cursor.fetchone():
            return int(found[0])
    user, _ = get_user_model().objects.get_or_create(username=name)
    return int(user.pk)


def operator(name: str = "operator") -> Author:
    """The user with this name as the author of a decision."""
    return Author(name, owner(name))


_MANY = """
INSERT INTO operations_operation
    (id, owner_id, kind, payload, payload_revision, resource, state, claimed_by, not_before,
     due_at, sent_at, finished_at, error, effects_began, attempts, losses, bugs, deferrals,
     request_id, traceparent, created_at, version, epoch)
SELECT CASE WHEN %(state)s = 'cancelled'
        THEN overlay(gen_random_uuid()::text PLACING '00000000' FROM 1)::uuid
        ELSE gen_random_uuid() END,
    %(owner)s, %(kind)s, '{}', 1, %(resource)s, %(state)s, '', now(),
    CASE WHEN %(state)s = 'pending' THEN now() END, CASE WHEN %(sent)s THEN now() END,
    CASE %(state)s WHEN 'dead' THEN now() WHEN 'cancelled' THEN now() - interval '1 year' END,
    CASE WHEN %(state)s = 'dead' THEN '{}'::jsonb END,
    false, 0, 0, 0, 0, '', '', now(), 1, CASE WHEN %(state)s = 'dead' THEN 1 END
FROM generate_series(1, %(count)s)
"""


def backlog(
    count: int,
    kind: str = "scripted.local",
    *,
    user: int | None = None,
    resource: str = "",
    state: Literal["pending", "dead", "cancelled"] = "pending",
    sent: bool = False,
    analyze: bool = True,
) -> None:
    """Insert many operations by one statement, without keys, messages or dead letters.

    Those that are cancelled were accepted in 1970 and ended a year ago, and can be pruned.
    """
    parameters: dict[str, Any] = {"count": count, "kind": kind, "owner": user}
    with connection.cursor() as cursor:
        cursor.execute(_MANY, {**parameters, "resource": resource, "state": state, "sent": sent})
        if analyze:
            cursor.execute("ANALYZE operations_operation")


def accept(
    kind_name: str = "scripted.local",
    *,
    publish: bool = True,
    user: int | None = None,
    key: str = "",
    precondition: dict[str, Any] | None = None,
    **data: Any,
) -> uuid.UUID:
    """Accept an operation; with ``publish`` also send its message."""
    kind = registry.get(kind_name)
    id = uuid7()
    by = owner() if user is None else user
    input = Submission(kind, owner=by).validate(data)
    accepted = acceptance.accept(
        id=id,
        owner=by,
        kind=kind.name,
        key=key or secrets.token_hex(8),
        fingerprint=digest(essential(kind, plain(data))),
        fingerprint_version=FINGERPRINT_VERSION,
        payload=input.payload,
        validated=input.validated,
        payload_revision=kind.payload_revision,
        resource=kind.resource_of(id=id, owner=by, payload=payload.template_values(kind, input)),
        precondition=precondition,
        retention=kind.key_retention,
        send=publish,
        request_id="test",
    )
    assert accepted is not None
    if publish:
        get_broker().publish([Envelope(id, kind.name, accepted["created_at"])])
    return id
