"""Sekali's own database connections in the project's worker.

The project's connections keep their settings, and Celery closes them around each task. Claims would
pay for that twice, so they use other ones, which stay open. All threads of a process share a few.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

from operations.database.dedicated import new_connection

#: The most connections that the tasks of one process use for their claims.
MOST = 4

_idle: list[Any] = []
_room = threading.Semaphore(MOST)
#: A fork must neither use nor close those of its parent.
_inherited: list[Any] = []


class Loan:
    """Inside a ``with`` block, the thread's default connection is one of Sekali's."""

    _own: Any = None

    def __enter__(self) -> "Loan":
        self._projects = connections[DEFAULT_DB_ALIAS]
        if not hasattr(self._projects, "is_sekalis"):
            _room.acquire()
            try:
                self._own = _idle.pop()
            except IndexError:
                self._own = new_connection()
            connections[DEFAULT_DB_ALIAS] = self._own
        return self

    def __exit__(self, *_: object) -> None:
        connections[DEFAULT_DB_ALIAS] = self._projects
        own, self._own = self._own, None
        if own is not None:
            own.queries_log.clear()  # it grows with DEBUG
            _idle.append(own)
            _room.release()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """The project's code runs in this block."""
        self.__exit__()
        try:
            yield
        finally:
            self.__enter__()


def close_idle() -> None:
    while _idle:
        _idle.pop().close()


def _forget_in_fork() -> None:
    global _room  # noqa: PLW0603
    _inherited.extend(_idle)
    _idle.clear()
    _room = threading.Semaphore(MOST)


os.register_at_fork(after_in_child=_forget_in_fork)
