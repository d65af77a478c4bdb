"""Postpones a worker's shutdown signals while its main thread waits for the database.

Python runs a signal's handler in the middle of whatever the main thread is doing. Celery's handlers
cancel tasks and call the project's receivers, which may use the database. They would wait for ever
for the connection that the interrupted statement has locked.
"""

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

lazy from billiard.pool import TimeoutHandler

_SIGNALS = signal.SIGTERM, signal.SIGINT, signal.SIGQUIT
#: The main process of ``celery worker``. Other processes hold no signal.
worker_pid: int | None = None


def install() -> None:
    """Hold signals in this process. Call this before the pool is created."""
    global worker_pid  # noqa: PLW0603
    if worker_pid is None:
        # A task's outcome is stored between its hard time limit and the kill of its child. A cold
        # shutdown that began there would not cancel the task, but would wait for that child.
        TimeoutHandler.on_hard_timeout = held()(TimeoutHandler.on_hard_timeout)
    worker_pid = os.getpid()


@contextmanager
def held() -> Iterator[None]:
    """Handle those signals only after the block."""
    if worker_pid != os.getpid() or threading.current_thread() is not threading.main_thread():
        yield
        return
    # A signal mask would not do, since Python also runs the handler if another thread gets the
    # signal. Each signal is raised anew, because Celery's handlers replace themselves.
    received: list[int] = []
    # Only a handler in Python can use the connection, and Python can't restore one in C.
    handled = [each for each in _SIGNALS if callable(signal.getsignal(each))]
    usual = {each: signal.signal(each, lambda got, _: received.append(got)) for each in handled}
    try:
        yield
    finally:
        for number, handler in usual.items():
            signal.signal(number, handler)
        for got in received:
            signal.raise_signal(got)
