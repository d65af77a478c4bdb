"""Stops the result backend's retries before a task that has returned reaches its time limit.

With ``result_backend_always_retry``, Celery tries to store a success until the limit kills the
child, which looks the same as a task that has hung. These wrappers raise the backend's error
instead of a pause that is too long. ``reporting`` then leaves it to the dispatcher to store the
result.
"""

import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import cache
from typing import Any

from operations.celery.caller import hooks
from operations.celery.calls import own_connection

#: The part of the task's remaining time in which the backend may try again. The last try can take
#: as long once more, and handlers such as ``on_success()`` need the rest.
SHARE = 1 / 3

_began: ContextVar[float | None] = ContextVar("limited_since", default=None)


def limited(backend: Any) -> AbstractContextManager[object]:
    """Limit the backend's retries in this block to ``SHARE`` of the task's remaining time."""
    cls: type = backend.__class__
    _install(cls)
    return _began.set(time.monotonic())


@cache
def _install(backend_class: type) -> None:
    """Wrap the methods with which backends of this class pause between their tries."""
    if hasattr(backend_class, "_sleep"):
        hooks.wrap(backend_class, "_sleep", _sleep)
    # The Redis backend also has retries of its own, with its ``retry_policy``.
    if hasattr(backend_class, "on_connection_error"):
        hooks.wrap(backend_class, "on_connection_error", _choose_pause)


def _sleep(sleep: Callable[[], None], _backend: Any, args: Any, _options: Any) -> None:
    _give_up_if_too_long(args[0])
    sleep()


def _choose_pause(choose: Callable[[], float], _backend: Any, _args: Any, _options: Any) -> float:
    pause = choose()
    _give_up_if_too_long(pause)
    return pause


def _give_up_if_too_long(pause: float) -> None:
    """Raise the error that the backend is handling, if this pause would exceed ``SHARE``."""
    began, error = _began.get(), sys.exception()
    if began is None or error is None:
        return
    spent = time.monotonic() - began
    if spent + pause > (spent + own_connection.seconds_left()) * SHARE:
        raise error
