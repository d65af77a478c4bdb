"""Keeps a worker's new child from hanging on a lock that another thread held at the fork.

A fork copies every lock, but only the thread that forks. In the child, nobody releases the locks of
the other threads. Plain Celery has no such threads in its main process, whereas Sekali's threads
publish, connect and log there while the pool replaces a child.

The child replaces the locks that can be replaced. The parent waits for the others before it forks.
"""

import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, cached_property, lru_cache, partial, wraps
from typing import Any

from operations.observability import logs

log = logs.get_logger(__name__)

#: Seconds for which a fork waits for other threads. The worker's event loop stands still meanwhile.
PATIENCE = 5.0

_PACKAGES = ("celery.", "kombu.", "django.", "operations.", "locks.", "sekali.")
#: The objects whose ``lock`` a child replaces.
_owners: list[Any] = []


@cache
def unlock_in_forks() -> None:
    """Give signals, cached properties and redis-py's pools new locks in each forked child."""
    os.register_at_fork(before=partial(_note_owners, os.getpid()), after_in_child=_replace_locks)


@cache
def wait_before_forks() -> None:
    """Delay each fork of this process until no other thread imports a module or writes a log line.

    A child can't finish another thread's import, and can't replace the lock of a file's buffer.

    The other threads aren't held back afterwards, because a project's own fork hook may wait for
    one of them. So a thread that gets the GIL just before the fork can still begin such work.
    """
    os.register_at_fork(before=partial(_wait_for_threads, os.getpid()))


def _note_owners(main_pid: int) -> None:
    """Search in the main process, since a child would copy each page of memory that it searches."""
    if os.getpid() == main_pid:
        _owners[:] = _lock_owners(len(sys.modules))


def _replace_locks() -> None:
    for owner in _owners:
        owner.lock = threading.RLock()
    if redis := sys.modules.get("redis.connection"):
        _unlock_at_reset(redis.ConnectionPool)
        _unlock_at_reset(redis.BlockingConnectionPool)


@lru_cache(maxsize=1)
def _lock_owners(_module_count: int) -> list[Any]:
    """Return the signals, and the cached properties that have one lock for all instances.

    The checks use ``type()``, because ``isinstance()`` would evaluate lazy objects.
    """
    modules = [each for name, each in sys.modules.copy().items() if name.startswith(_PACKAGES)]
    values = [value for each in modules for value in getattr(each, "__dict__", {}).copy().values()]
    classes = {each for each in values if issubclass(type(each), type)}
    members = [member for each in classes for member in vars(each).copy().values()]
    signals = [each for each in values if hasattr(type(each), "send_robust")]
    properties = [each for each in members if issubclass(type(each), cached_property)]
    return [each for each in (*signals, *properties) if hasattr(each, "lock")]


@cache
def _unlock_at_reset(pool_class: Any) -> None:
    """Replace an inherited pool's lock when redis-py resets that pool for the new process."""
    reset: Callable[[Any], None] = pool_class.reset

    @wraps(reset)
    def unlock_and_reset(pool: Any) -> None:
        if getattr(pool, "pid", None) not in (None, os.getpid()):
            pool._lock = threading.RLock()
        reset(pool)

    pool_class.reset = unlock_and_reset


def _wait_for_threads(main_pid: int) -> None:
    if os.getpid() != main_pid:
        return  # a task's own fork
    give_up_at = time.monotonic() + PATIENCE
    while time.monotonic() < give_up_at:
        if not _imports_of_other_threads():
            # Do the slow search now, so that the fork follows the checks at once.
            _note_owners(main_pid)
            if _logs_are_idle() and not _imports_of_other_threads():
                return
        time.sleep(0.005)
    reason = "Another thread is still importing or logging, so the new child process may hang."
    log.warning("fork_not_safe", extra={"reason": reason, "imports": _imports_of_other_threads()})


def _imports_of_other_threads() -> list[str]:
    locks = getattr(sys.modules["_frozen_importlib"], "_module_locks", {}).copy()
    harmless = (None, threading.get_ident())
    return [name for name, lock in locks.items() if getattr(lock(), "owner", None) not in harmless]


def _logs_are_idle() -> bool:
    """Wait briefly until no handler writes to a stream, and return whether that has happened."""
    handlers = [reference() for reference in list(getattr(logging, "_handlerList", ()))]
    with ExitStack() as held:
        for handler in handlers:
            lock: Any = isinstance(handler, logging.StreamHandler) and vars(handler).get("lock")
            # Skip a custom lock, which may not accept a timeout.
            if type(lock) is type(threading.RLock()):
                if not lock.acquire(timeout=0.1):
                    return False
                held.callback(lock.release)
    return True
