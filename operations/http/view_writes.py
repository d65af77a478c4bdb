"""Tells what an uncaught error has left of a view's writes.

The answer comes from the view's declaration and the error's traceback, so that a request without
an error costs nothing.
"""

from enum import Enum, auto
from traceback import walk_tb
from types import FrameType

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import Atomic
from django.http import HttpRequest

from locks.leases.errors import LeaseLost
from operations.http.busy import VIEW_RETURNED

#: In ``request.META``, from ``@idempotent``: "true" while the request's idempotency key is taken,
#: and empty once the key has been rolled back together with the view's writes.
KEY_IS_USED = "sekali.key_is_used"

#: The packages that pass a request on to a view, without doing any of the view's work.
_FRAMEWORKS = {
    *("asgiref", "asyncio", "concurrent", "contextlib", "django", "ninja", "rest_framework"),
    *("locks", "operations", "sekali", "sentry_sdk"),
}


class Writes(Enum):
    #: The request only reads, or a transaction around the view was rolled back.
    NONE = auto()
    #: The view has stopped halfway, and its earlier writes may stand.
    UNKNOWN = auto()
    #: The view's work, or its idempotency key, has committed.
    COMMITTED = auto()


def left_by(error: Exception, request: HttpRequest) -> Writes:
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    if any(map(_runs_commit_callbacks, frames)):
        return Writes.COMMITTED
    if request.method in ("GET", "HEAD", "OPTIONS"):
        return Writes.NONE
    if VIEW_RETURNED in request.META:
        return Writes.COMMITTED
    if _is_atomic_request(request):
        return Writes.NONE
    if KEY_IS_USED in request.META:
        return Writes.COMMITTED if request.META[KEY_IS_USED] else Writes.NONE
    if _has_atomic_decorator(frames):
        return Writes.NONE
    if isinstance(error, LeaseLost) and not error._is_in_transaction:
        return Writes.COMMITTED
    return Writes.UNKNOWN


def is_marked_non_atomic(function: object) -> bool:
    """Whether the function has ``transaction.non_atomic_requests`` for the default database."""
    return DEFAULT_DB_ALIAS in getattr(function, "_non_atomic_requests", ())


def _runs_commit_callbacks(frame: FrameType) -> bool:
    return frame.f_code.co_name == BaseDatabaseWrapper.run_and_clear_commit_hooks.__name__


def _is_atomic_request(request: HttpRequest) -> bool:
    match, is_on = request.resolver_match, connections.settings[DEFAULT_DB_ALIAS]["ATOMIC_REQUESTS"]
    return bool(is_on and match and not is_marked_non_atomic(match.func))


def _has_atomic_decorator(frames: list[FrameType]) -> bool:
    """Whether the error has left a ``@transaction.atomic`` that precedes the project's code."""
    for frame in frames:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in _FRAMEWORKS:
            break
        block = frame.f_locals.get("self") if package == "contextlib" else None
        if isinstance(block, Atomic) and block.using in (None, DEFAULT_DB_ALIAS):
            return True
    return False
