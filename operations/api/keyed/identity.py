"""The key of a request, and to whom it belongs."""

import hashlib
import json
from typing import Any, NamedTuple
from uuid import UUID

from django.contrib.auth import get_user_model
from django.db.models import Model
from rest_framework.request import Request

from operations.api import idempotency_key
from operations.api.keyed.options import Options
from operations.errors import InvalidKey

#: Callers without a user share their keys, so a key must be too long to guess or to hit by chance.
SHORTEST_ANONYMOUS_KEY = 32


class Identity(NamedTuple):
    """The columns of :class:`~operations.models.StoredResponse` that name a request."""

    id: UUID
    key: str
    owner: str


def identify(view: Any, request: Request, options: Options) -> Identity | None:
    """Return the identity of an authenticated request, or None if it has no key.

    :raises ApiProblem: the key or the scope is missing or not valid
    """
    user_type, user = _user_of(request)
    with idempotency_key.refusing_invalid():
        key = _key_of(request, options)
        if key and not (user or options.key) and len(key) < SHORTEST_ANONYMOUS_KEY:
            raise InvalidKey(
                f"Without a login, send a random key of at least {SHORTEST_ANONYMOUS_KEY} "
                "characters, such as a UUID."
            )
    if key is None:
        if options.required:
            raise idempotency_key.missing(in_header=options.key is None)
        return None
    place = [type(view).__name__, request.path] if options.key else []
    parts = json.dumps([user_type, user, _scope_of(request, options), place, key])
    id = UUID(bytes=hashlib.sha256(parts.encode()).digest()[:16])
    is_other_model = user_type and isinstance(request.user, Model)
    return Identity(id, key, "" if is_other_model else user)


def _key_of(request: Request, options: Options) -> str | None:
    if options.key is None:
        header = request.META.get(idempotency_key.HEADER)
        return None if header is None else idempotency_key.parse(header)
    try:
        key = options.key(request)
    except (LookupError, TypeError) as error:
        raise idempotency_key.missing(in_header=False) from error
    return idempotency_key.checked(str(key) if isinstance(key, UUID) else key)


def _user_of(request: Request) -> tuple[str, str]:
    """Return the type and primary key of the caller, since device 7 is not user 7.

    The type is empty for the project's user model, and both are empty without a user.
    """
    user: Any = request.user
    pk = getattr(user, "pk", None)
    if pk is None or not getattr(user, "is_authenticated", True):
        return "", ""
    if isinstance(user, get_user_model()):
        return "", str(pk)
    return user._meta.label if isinstance(user, Model) else user.__class__.__name__, str(pk)


def _scope_of(request: Request, options: Options) -> str:
    with idempotency_key.refusing_missing_scope():
        scope = options.scope(request) if options.scope else None
    if isinstance(scope, Model):
        scope = scope.pk
    return idempotency_key.checked_scope(str(scope) if isinstance(scope, int | UUID) else scope)
