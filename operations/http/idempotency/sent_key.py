"""Finds a request's idempotency key: in a header, in the body, or with the option ``key=``."""

from typing import Any
from uuid import UUID

from django.http import HttpRequest

from operations.errors import InvalidKey
from operations.http import idempotency_key
from operations.http.idempotency.content import BodyTooLarge, Content, has_fields
from operations.http.idempotency.options import Options


def may_be_in(request: HttpRequest, options: Options) -> bool:
    """Whether the request may have a key, or must have one. This check doesn't read the body."""
    return bool(
        is_in_header(request, options)
        or options.key
        or options.required
        or (options.field and has_fields(request))
    )


def is_in_header(request: HttpRequest, options: Options) -> bool:
    return any(name in request.META for name in options.meta_names)


def of(request: Any, options: Options, content: Content) -> str | None:
    """Return the key of an authenticated request, or None if it has none.

    :raises ApiProblem: the key is not valid, or the request has two different ones
    """
    with idempotency_key.refusing_invalid():
        if options.key:
            return _of_event(request, options.key)
        headers = (request.META.get(name) for name in options.meta_names)
        keys: set[str | None] = {idempotency_key.parse(one) for one in headers if one is not None}
        try:
            if options.field:
                keys |= set(map(idempotency_key.checked, content.values_of(options.field, request)))
        except BodyTooLarge:
            if not keys:
                raise
        keys.discard(None)
        if len(keys) > 1:
            raise InvalidKey("The request has two different keys. Send one.")
    return keys.pop() if keys else None


def _of_event(request: Any, function: Any) -> str | None:
    try:
        key = function(request)
    except (LookupError, TypeError) as error:
        if idempotency_key.is_missing_variable(error):
            raise
        raise idempotency_key.missing(in_header=False) from error
    return idempotency_key.checked(str(key) if isinstance(key, UUID) else key)
