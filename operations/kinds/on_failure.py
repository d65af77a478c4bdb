"""The kind that runs ``on_failure=``.

A trigger creates its operations, in the statement that makes an operation failed or dead (see the
migration ``on_failure``). They have the input of the failed one, so they share its schema.
"""

import copy
import inspect
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from operations.kinds.kind import Kind
from operations.kinds.signature import Annotation, starts_with_claim

ON_FAILURE_SUFFIX = ".on_failure"
#: The member of ``captured`` in which the trigger puts the failed ``operation`` and its ``error``.
FAILURE = "(failure)"


def on_failure_of(kind: Kind, callback: Callable[..., Any], defaults: Mapping[str, Any]) -> Kind:
    """Return the kind that calls ``callback``, or enqueues it if it is an operation itself.

    :param defaults: the retries and limits of a kind without options
    :raises ImproperlyConfigured: the callback cannot take the arguments
    """
    try:
        takes_claim = _check(kind, callback)
    except TypeError as error:
        raise ImproperlyConfigured(
            f"Operation kind {kind.name!r}: on_failure must take the handler's arguments and "
            f"'error': {error}"
        ) from error

    def handler(claim: Any, /, *data: Any, **arguments: Any) -> Awaitable[None] | None:
        if kind.signature:
            arguments = kind.signature.defaults | arguments
        arguments["error"] = (claim.row.captured or {}).get(FAILURE, {}).get("error", {})
        if using := _using(callback):
            enqueuer = using(owner=claim.owner_id, scope=claim.scope, priority=claim.row.priority)
            enqueuer.enqueue(*data, **arguments)
            return None
        result = callback(*([claim] if takes_claim else []), *data, **arguments)
        return _awaited(result) if inspect.isawaitable(result) else None

    if signature := copy.copy(kind.signature):
        signature.takes_claim, signature.result = True, Annotation(None, callback)
    return kind.follow_up(
        ON_FAILURE_SUFFIX,
        handler=handler,
        serializer=kind.serializer,
        signature=signature,
        payload_revision=kind.payload_revision,
        personal=kind.personal,
        critical=True,  # the trigger cannot be refused
        **defaults,
    )


async def _awaited(result: Awaitable[Any]) -> None:
    await result


def _using(callback: Any) -> Any:
    return callback.using if isinstance(getattr(callback, "kind", None), Kind) else None


def _check(kind: Kind, callback: Any) -> bool:
    """Return whether the callback takes the claim.

    :raises TypeError: it cannot be called as the handler above does
    """
    if kind.signature and "error" in kind.signature.annotations:
        raise TypeError("the handler has a parameter of that name.")
    if _using(callback) and callback.kind.signature is None:
        raise TypeError("an operation with a serializer cannot take them.")
    parameters = inspect.signature(callback)
    takes_claim = starts_with_claim(parameters)
    positional = [None] * (takes_claim + (kind.signature is None))
    named = dict.fromkeys(kind.signature.annotations if kind.signature else ())
    parameters.bind(*positional, **named, error=None)
    return takes_claim
