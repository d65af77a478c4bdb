"""Ends the result backend's retries before they cost a task that has returned its time limit.

With ``result_backend_always_retry``, Celery tries to store a success until the limit kills the
child, which nobody can tell from a task that has hung. These wrappers raise the backend's error
instead of a pause that is too long, so ``reporting`` leaves the success to the dispatcher.
"""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any

from operations.celery.caller import hooks
from operations.celery.calls import own_connection

#: The part of the task's remaining time in which the backend may try again. The last try can take
#: as long once more, and the task's hooks need the rest.
SHARE = 1 / 3

_began: ContextVar[float | None] = ContextVar("limited_since", default=None)


@contextmanager
def limited(backend: Any) -> Iterator[None]:
    """In this block, the backend tries again only within its share of the task's time."""
    cls: type = backend.__class__
    _install(cls)
    token = _began.set(time.monotonic())
    try:
        yield
    finally:
        _began.reset(token)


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
    """Raise the error that the backend is handling, if the pause would exceed its share."""
    began, error = _began.get(), sys.exception()
    if began is None or error is None:
        return
    spent = time.monotonic() - began
    if spent + pause > (spent + own_connection.seconds_left()) * SHARE:
        raise error
