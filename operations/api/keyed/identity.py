"""To whom a key belongs."""

import hashlib
import json
from typing import Any, NamedTuple
from uuid import UUID

from django.contrib.auth import get_user_model
from django.db.models import Model

from operations.api import idempotency_key
from operations.api.keyed.options import Options
from operations.errors import InvalidKey
from operations.kinds import seals
from operations.observability.stored_text import storable

#: Callers without a user share their keys, so a key must be too long to guess or to hit by chance.
SHORTEST_ANONYMOUS_KEY = 32
#: The length of a nanoid, which is enough among the callers of one scope.
SHORTEST_SCOPED_KEY = 21


class Identity(NamedTuple):
    """The columns of :class:`~operations.models.StoredResponse` that name a request."""

    id: UUID
    key: str
    owner: str
    scope: str
    #: Tells apart the authenticated callers that have no ``pk``, and so share an ``id``.
    caller: str

    @property
    def lock(self) -> int:
        """The number of the advisory lock that a request holds while it writes its row."""
        return int.from_bytes(self.id.bytes[:8], signed=True)


def identify(request: Any, user: Any, options: Options, key: str, place: list[str]) -> Identity:
    """Return the identity of an authenticated request.

    Stored rows depend on the ``id``, so a change of its formula lets repeats run again.

    :param place: what the key belongs to, besides the user and the scope
    :raises ApiProblem: the key is too short, or the scope is missing or not valid
    """
    user_type, pk = _type_and_pk(user)
    shortest = SHORTEST_SCOPED_KEY if options.scope else SHORTEST_ANONYMOUS_KEY
    if not (pk or options.key) and len(key) < shortest:
        with idempotency_key.refusing_invalid():
            raise InvalidKey(
                f"Without a login, send a random key of at least {shortest} "
                "characters, such as a UUID."
            )
    scope = _scope_of(request, options)
    parts = json.dumps([user_type, pk, scope, place, key])
    id = UUID(bytes=hashlib.sha256(parts.encode()).digest()[:16])
    if user_type and isinstance(user, Model):
        return Identity(id, key, "", scope, f"{user_type} {pk}")
    # An event has one id, whoever delivers it.
    caller = "" if pk or options.key else _name_of(request, user, options)
    return Identity(id, key, pk, scope, storable(caller))


def _type_and_pk(user: Any) -> tuple[str, str]:
    """Return the type and primary key of the caller, since device 7 is not user 7.

    The type is empty for the project's user model, and both are empty without a user.
    """
    pk = getattr(user, "pk", None)
    if pk is None or not getattr(user, "is_authenticated", True):
        return "", ""
    if isinstance(user, get_user_model()):
        return "", str(pk)
    return user._meta.label if isinstance(user, Model) else user.__class__.__name__, str(pk)


def _name_of(request: Any, user: Any, options: Options) -> str:
    """Return what tells a caller without a ``pk`` from others. It is empty for a guest."""
    if user is None or not getattr(user, "is_authenticated", True):
        return ""
    username = user.get_username() if hasattr(user, "get_username") else None
    for name in (username, getattr(user, "username", None), getattr(user, "id", None)):
        if name and isinstance(name, str | int | UUID):
            return str(name)
    # What is left may be a secret, such as a token that stands for its caller.
    has_text = any("__str__" in vars(cls) for cls in type(user).__mro__[:-1])
    texts = [str(user)] if has_text else []
    if not options.scope:  # otherwise the view names its callers, whose tokens may then change
        auth = getattr(request, "auth", None)
        texts += [request.META.get("HTTP_AUTHORIZATION", ""), *_type_and_pk(auth)]
        texts += [auth] if isinstance(auth, str) else []
    return f"credentials {seals.keyed_hash(json.dumps(texts))[:16]}" if any(texts) else ""


def _scope_of(request: Any, options: Options) -> str:
    with idempotency_key.refusing_missing_scope():
        scope = options.scope(request) if options.scope else None
    if isinstance(scope, Model):
        scope = scope.pk
    return idempotency_key.checked_scope(str(scope) if isinstance(scope, int | UUID) else scope)
