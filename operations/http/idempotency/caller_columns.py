"""The columns ``caller`` and ``credentials`` of a stored response.

They tell clients apart in a row whose ``client`` is NULL. A new row gets only ``caller``, by which
operators search.
"""

import json
from contextlib import suppress
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import Model

from operations.definitions import seals
from operations.http import clients
from operations.http.idempotency.options import Options
from operations.models import StoredResponse


class CallerColumns(NamedTuple):
    """The values that may stand for a request in each column. The first caller is stored."""

    callers: tuple[str, ...] = ("",)
    credentials: tuple[str, ...] = ()

    def match(self, row: StoredResponse) -> bool:
        return row.caller in (None, *self.callers) and row.credentials in (None, *self.credentials)


def columns_of(request: Any, user: Any, options: Options) -> CallerColumns:
    kind, pk = clients.type_and_pk(user)
    if pk and isinstance(user, Model):
        return CallerColumns((f"{kind} {pk}" if kind else "",))
    if options.key:
        return CallerColumns()
    callers = _callers(request, user, options) if clients.is_authenticated(user) and not pk else ()
    return CallerColumns(callers or ("",), () if options.scope else _credentials(request))


def _callers(request: Any, user: Any, options: Options) -> tuple[str, ...]:
    """Return the name of an authenticated object without a ``pk``, or else hashes of its token."""
    if name := clients.name_of(user):
        return (name,)
    if options.scope:
        return ()
    has_text = any("__str__" in vars(cls) for cls in user.__class__.__mro__[:-1])
    auth = getattr(request, "auth", None)
    texts = [str(user)] if has_text else []
    texts += [request.META.get("HTTP_AUTHORIZATION", ""), *clients.type_and_pk(auth)]
    texts += [auth] if isinstance(auth, str) else []
    return tuple(f"credentials {hash}" for hash in _hashes(texts))


def _credentials(request: Any) -> tuple[str, ...]:
    """Return the hashes with and without ``Authorization`` and a string in ``request.auth``."""
    auth = getattr(request, "auth", None)
    for name in "application_id", "pk":
        with suppress(AttributeError, KeyError):
            if isinstance(value := getattr(auth, name), str | int | UUID):
                return _hashes([auth.__class__.__name__, name, str(value)])
    sent = request.META.get("HTTP_AUTHORIZATION"), request.META.get("HTTP_X_API_KEY"), auth
    header, key, token = (each if isinstance(each, str) else "" for each in sent)
    return _hashes([header, key, token]) + _hashes(["", key, ""])


def _hashes(texts: list[str]) -> tuple[str, ...]:
    secrets = seals.known_secrets() if any(texts) else []
    return tuple(seals.keyed_hash(json.dumps(texts), each)[:16] for each in secrets)
