"""Keeps the project's ``QueueListener`` objects running in the children of ``sekali_worker``."""

import os
import queue
import threading
from contextlib import suppress
from functools import cache
from logging.handlers import QueueListener
from typing import Any

#: Seconds for which a process that ends waits for each listener to write its records.
PATIENCE = 1.0

#: The ``QueueListener`` objects that were running at the last fork.
_listeners: list[Any] = []


@cache
def restart_in_forks() -> None:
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


def stop() -> None:
    """Let the listeners write their waiting records, in a fork that exits without ``atexit``."""
    for listener in _listeners:
        if thread := listener._thread:
            with suppress(queue.Full):
                listener.enqueue_sentinel()
            thread.join(PATIENCE)  # stop() would wait without limit
