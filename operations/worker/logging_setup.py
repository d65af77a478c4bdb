"""Keeps the project's logging as it is in a worker: its levels, handlers and listeners."""

import logging
import os
import queue
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from logging.handlers import QueueListener
from typing import Any

from celery import signals
from django.conf import settings

from sekali.reporting import logging_kept

#: Seconds for which a process that ends waits for each listener to write its records.
PATIENCE = 1.0

_is_level_chosen = False
#: The ``QueueListener`` objects that were running at the last fork.
_listeners: list[Any] = []


def choose_level(level: str | None) -> None:
    """Set the root logger's level once: to ``level``, or else the project's level, or else INFO."""
    global _is_level_chosen  # noqa: PLW0603
    if _is_level_chosen:
        return
    _is_level_chosen = True
    root = logging.getLogger()
    config: dict[str, Any] = settings.LOGGING or {}
    loggers = config.get("loggers", {})
    is_configured = root.level != logging.WARNING or any(
        "level" in (each or {}) for each in (config.get("root"), *map(loggers.get, ("", "root")))
    )
    if level or not is_configured:
        root.setLevel(level or logging.INFO)


@contextmanager
def kept() -> Iterator[None]:
    """Keep the project's logging configuration while Celery's Django fixup runs in this block.

    Celery's later changes to the loggers are undone too.
    """
    _guard_loggers()
    restart_listeners_in_forks()
    with logging_kept("celery", "kombu"):
        yield


@cache
def _guard_loggers() -> None:
    """Restore the root logger and the task logger after Celery has set up its logging.

    Celery sets its own level, and gives ``get_task_logger()`` a handler of its own.
    """
    choose_level(None)
    root, tasks = logging.getLogger(), logging.getLogger("celery.task")
    root_level, level, propagate = root.level, tasks.level, tasks.propagate
    had_handler = any(not isinstance(each, logging.NullHandler) for each in tasks.handlers)
    position = len(tasks.handlers)

    def restore_tasks(**_: object) -> None:
        tasks.setLevel(level)
        tasks.propagate = propagate
        if not had_handler:
            del tasks.handlers[position : position + 1]

    signals.after_setup_logger.connect(lambda **_: root.setLevel(root_level), weak=False)
    signals.after_setup_task_logger.connect(restore_tasks, weak=False)


@cache
def restart_listeners_in_forks() -> None:
    """Restart each ``QueueListener`` in a forked process.

    A listener's thread does not survive a fork, so its queue would fill up.
    """
    os.register_at_fork(before=_find_listeners, after_in_child=_restart_listeners)


def _find_listeners() -> None:
    # Find the listeners through their threads, because the standard library keeps no list of them.
    targets = (getattr(thread, "_target", None) for thread in threading.enumerate())
    owners = (getattr(target, "__self__", None) for target in targets)
    _listeners[:] = set(filter(_is_local_listener, owners))


def _is_local_listener(owner: object) -> bool:
    """Return whether the object is a ``QueueListener`` whose queue is local to the process.

    A ``multiprocessing`` queue needs no restart, because it still leads to the parent's listener.
    """
    return isinstance(owner, QueueListener) and isinstance(
        owner.queue, queue.Queue | queue.SimpleQueue
    )


def _restart_listeners() -> None:
    # Skip a listener that is running, since the project may restart it after a fork itself.
    stopped = [each for each in _listeners if not (each._thread and each._thread.is_alive())]
    for listener in stopped:
        # Empty the queue, because the parent writes the waiting records. Renew its locks too, which
        # the parent's threads may have held or awaited at the fork.
        if isinstance(listener.queue, queue.Queue):
            queue.Queue.__init__(listener.queue, listener.queue.maxsize)
        while not listener.queue.empty():
            listener.queue.get()
    for listener in stopped:
        listener._thread = None
        listener.start()


def stop_listeners() -> None:
    """Let the listeners write their waiting records, in a fork that exits without ``atexit``."""
    for listener in _listeners:
        if thread := listener._thread:
            with suppress(queue.Full):
                listener.enqueue_sentinel()
            thread.join(PATIENCE)  # stop() would wait without limit
