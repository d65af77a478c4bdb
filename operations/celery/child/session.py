"""The project's own database connections, while one of its tasks runs."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, TypeVar

from celery.fixups.django import DjangoWorkerFixup
from django.db import Error, transaction

from operations.attempts.session import Session
from operations.celery.child import kept_sessions
from operations.middleware import chain

T = TypeVar("T")

#: The fixups that have asked to close connections, while middleware still needs them.
_waiting: ContextVar[set[Any] | None] = ContextVar("waiting_fixups", default=None)


class ProjectSession(Session):
    """The connection belongs to the project. Sekali neither sets nor resets anything there."""

    def run(self, handler: Callable[[], T]) -> T:
        return handler()

    def without_timeouts(self) -> AbstractContextManager[None]:  # type: ignore[override]
        return nullcontext()

    @contextmanager
    def transaction(self, step: str) -> Iterator[None]:  # noqa: ARG002
        with transaction.atomic():
            yield

    @property
    def rollback_requested(self) -> bool:
        return bool(self.db.needs_rollback)

    def before_fence(self, *, is_last: bool) -> None:
        """There is no time-out to restore."""

    def keep_alive(self) -> None:
        """The project's own time-outs apply."""


def reused() -> AbstractContextManager[None]:
    """Inside this block, Celery's closing of a connection keeps its session for the next task."""
    _wrap_closing()
    return kept_sessions.for_task()


@contextmanager
def kept_for_middleware() -> Iterator[None]:
    """Celery closes connections around a task, which is inside middleware. Close them after it."""
    if not chain.surrounds_attempts():
        yield
        return
    _wrap_closing()
    fixups: set[Any] = set()
    token = _waiting.set(fixups)
    try:
        yield
    finally:
        _waiting.reset(token)
        for fixup in fixups:
            with suppress(Error):
                fixup._close_database()


@cache
def _wrap_closing() -> None:
    close = DjangoWorkerFixup._close_database

    @wraps(close)
    def close_or_wait(fixup: Any, *args: Any, **options: Any) -> None:
        if (waiting := _waiting.get()) is None:
            with kept_sessions.instead_of_closing(fixup):
                close(fixup, *args, **options)
        else:
            waiting.add(fixup)

    DjangoWorkerFixup._close_database = close_or_wait
