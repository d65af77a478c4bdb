"""Builds and finds the audit entries about requests to ``@idempotent`` views.

Freeing an idempotency key deletes its request, so the entry is all that remains. But ``erase_user``
can't erase the audit log. An entry therefore has only ids and a keyed hash of the key, and never
the key itself, a name, a scope or a path.
"""

from collections.abc import Iterable
from typing import Any
from uuid import UUID

from django.db.models import Q

from operations.definitions import seals
from operations.models.requests import Requests, subject_of
from operations.operators.controls.users import users_named_in_any_case

#: Selects the audit entries about requests. A range lets PostgreSQL use the index of subjects,
#: which a prefix match would not.
_ABOUT_A_REQUEST = Q(subject__range=[subject_of(UUID(digit * 32)) for digit in "0f"])


def facts(request: Requests) -> dict[str, Any]:
    """Return the facts about a request that an audit entry stores in its field ``before``."""
    return {
        "state": request.state,
        "status": request.status,
        "created_at": request.created_at.isoformat(),
        "user_id": request.owner or None,
        "key_hash": _hash(request.key),
        "calls": sorted(map(str, request.calls or ())),
    }


def of_key_or_user(text: str) -> Q:
    """Return the condition for the entries about requests with this key or of this user."""
    hashes = [_hash(text, secret) for secret in seals.known_secrets()]
    users = [text, *map(str, users_named_in_any_case(text))]
    return _having([*({"key_hash": each} for each in hashes), *({"user_id": id} for id in users)])


def of_calls(ids: Iterable[UUID]) -> Q:
    """Return the condition for the entries about the requests that have made these calls."""
    return _having({"calls": [str(id)]} for id in ids)


def _having(choices: Iterable[dict[str, Any]]) -> Q:
    wanted = Q(pk__in=[])
    for values in choices:
        wanted |= Q(before__contains=values)
    return _ABOUT_A_REQUEST & wanted


def _hash(key: str, secret: str | None = None) -> str:
    return seals.keyed_hash(f"idempotency key {key}", secret)[:32]
