"""Sekali's own database connections in the project's worker.

The project's connections keep their settings, and Celery closes them around each task. Claims would
pay for that twice, so they use other ones, which stay open. All threads of a process share a few.
Where connections are scarce, none stays open, so a child holds only the one that its task opens.
"""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

from operations.database import DatabaseUnavailable, deadline, execute, persistently
from operations.database.dedicated import new_connection

#: The most connections that the tasks of one process use for their claims.
MOST = 4
#: Seconds for which the event loop or a task's slot waits for a response.
BRIEF = 2.0
#: Seconds for which a process remembers that the database hangs, or how full it is.
MEMORY = 5.0

#: Each child may open another connection at any moment, so this leaves a wide margin.
_IS_SCARCE = """
SELECT FROM pg_roles AS role, pg_database AS base, LATERAL (
    SELECT count(datid) AS on_server, count(*) FILTER (WHERE datid = base.oid) AS in_base,
        count(datid) FILTER (WHERE usesysid = role.oid) AS of_role
    FROM pg_stat_get_activity(NULL)
) AS sessions, LATERAL (
    VALUES (current_setting('max_connections')::int, on_server),
        (datconnlimit, in_base), (rolconnlimit, of_role)
) AS limits (allowed, used)
WHERE rolname = session_user AND datname = current_database()
  AND allowed >= 0 AND allowed - used < GREATEST(20, allowed / 4)
"""


@dataclass
class _Server:
    """What this process knows of the database. Times are on the monotonic clock."""

    is_nearly_full: bool = False
    ask_again_at: float = 0
    hangs_until: float = 0


server = _Server()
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
            if server.is_nearly_full:
                own.close()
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


@contextmanager
def briefly(seconds: float = BRIEF) -> Iterator[None]:
    """For statements that Celery waits for. After one has hung, the next ones fail at once.

    :raises DatabaseUnavailable: it has just hung
    """
    if time.monotonic() < server.hangs_until:
        raise DatabaseUnavailable("The database did not respond a moment ago.")
    try:
        with deadline.within(seconds):
            yield
    except Exception as error:
        if deadline.has_expired(error):
            server.hangs_until = time.monotonic() + MEMORY * seconds / BRIEF
        raise


def look_for_room() -> None:
    """Learn from time to time whether connections are scarce. Call it inside a loan."""
    if time.monotonic() >= server.ask_again_at:
        server.is_nearly_full = bool(persistently(lambda: execute(_IS_SCARCE, {})))
        server.ask_again_at = time.monotonic() + MEMORY


def close_idle() -> None:
    while _idle:
        _idle.pop().close()


def _forget_in_fork() -> None:
    global _room  # noqa: PLW0603
    _inherited.extend(_idle)
    _idle.clear()
    _room = threading.Semaphore(MOST)


os.register_at_fork(after_in_child=_forget_in_fork)
