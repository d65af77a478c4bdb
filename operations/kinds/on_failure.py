"""The kind that runs ``on_failure=``.

A trigger creates its operations, in the statement that makes an operation failed or dead (see the
migration ``on_failure``). They have the input of the failed one, so they share its schema.
"""

import copy
import inspect
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from locks.leases import jobs
from operations.database import fetch_one
from operations.kinds.kind import Kind
from operations.kinds.signature import Annotation, starts_with_claim
from sekali.annotations import signature_of

ON_FAILURE_SUFFIX = ".on_failure"
#: The member of ``captured`` in which the trigger puts the failed ``operation`` and its ``error``.
FAILURE = "(failure)"

#: Only the first death of an operation runs ``on_failure``.
_CAUSE = """
SELECT error_type, message FROM operations_deadletter
WHERE operation_id = %(id)s ORDER BY id LIMIT 1
"""


def on_failure_of(kind: Kind, callback: Callable[..., Any], defaults: Mapping[str, Any]) -> Kind:
    """Return the kind that calls ``callback``, or enqueues it if it is an operation itself.

    :param defaults: the retries and limits of a kind without options
    :raises ImproperlyConfigured: the callback cannot take the arguments
    """
    try:
        takes_claim = _check(kind, callback)
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(
            f"Operation kind {kind.name!r}: on_failure must take the handler's arguments and "
            f"'error': {error}"
        ) from error

    def handler(claim: Any, /, *data: Any, **arguments: Any) -> Awaitable[None] | None:
        if kind.batch:  # by position, since the name stands for a list
            data, arguments = tuple(arguments.values()), {}
        elif kind.signature:
            arguments = kind.signature.defaults | arguments
        arguments["error"] = _error_of((claim.row.captured or {}).get(FAILURE, {}))
        if using := _using(callback):
            enqueuer = using(owner=claim.owner_id, scope=claim.scope, priority=claim.row.priority)
            enqueuer.enqueue(*data, **arguments)
            return None
        claim.function = callback
        if job := jobs.current.get():
            job.note_rows()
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
        shown=kind.shown,
        critical=True,  # the trigger cannot be refused
        **defaults,
    )


def _error_of(failure: Mapping[str, Any]) -> dict[str, Any]:
    """The problem object that clients see, and the cause, which they must not see."""
    problem = failure.get("error") or {}
    if "code" in problem:
        return {**problem, "error_type": "Refused", "message": problem["detail"]}
    cause = fetch_one(_CAUSE, {"id": failure.get("operation")})
    return {**problem, "code": "dead_letter", **(cause or {"error_type": "", "message": ""})}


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
    parameters = signature_of(callback)
    takes_claim = starts_with_claim(parameters)
    named = dict.fromkeys(kind.signature.annotations if kind.signature and not kind.batch else ())
    positional = [None] * (takes_claim + (kind.signature is None or kind.batch > 0))
    parameters.bind(*positional, **named, error=None)
    return takes_claim
