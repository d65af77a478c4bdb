"""The children of the prefork pool, with every hook into Celery's and billiard's pool classes.

``test_misbehaving_handlers.py`` and ``test_lost_child.py`` fail if one of the hooks stops working.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.process import BaseProcess
from typing import Any

import psutil
from billiard import current_process
from billiard.exceptions import SoftTimeLimitExceeded
from billiard.pool import EX_OK, EX_RECYCLE, SIG_SOFT_TIMEOUT
from celery import current_task
from celery.concurrency import asynpool, prefork
from django.db import connections

from operations.attempts import soft_time_limit
from operations.database import forks
from operations.kinds.kind import NO_LIMIT

#: How the main process ends a child. Billiard would use SIGTERM, and handles both alike.
_STOP = signal.SIGQUIT
#: In the main process: the children whose end has not been handled yet.
children: list[Any] = []
#: In a child: what the handler had started when its soft time limit expired.
_overdue: list[psutil.Process] = []


class Child(asynpool.Worker):
    def workloop(self, *args: Any, **kwargs: Any) -> Any:
        """``worker_process_init`` is too early: billiard sets its signal handlers after it."""
        _prepare_child()
        signal.signal(SIG_SOFT_TIMEOUT, _on_soft_time_limit)
        # Leave SIGTERM to the main process. Heroku and systemd send it to every process.
        # Not SIG_IGN, which the programs that a handler starts would inherit.
        exit_at_once = signal.signal(signal.SIGTERM, lambda *_: None)
        signal.siginterrupt(signal.SIGTERM, False)
        try:
            return super().workloop(*args, **kwargs)
        finally:
            # Billiard confirms the last message of a child with it.
            signal.signal(signal.SIGTERM, exit_at_once)


def _prepare_child() -> None:
    soft_time_limit.watch_queries()
    detach_forks()
    # multiprocessing refuses children to a daemon, and cannot pass billiard's key to them.
    process = current_process()
    process.daemon = False
    vars(BaseProcess)["authkey"].fset(process, bytes(process.authkey))


class Pool(asynpool.AsynPool):
    Worker = Child

    def WorkerProcess(self, worker: Child) -> Any:  # noqa: N802
        """Celery has no signal that reports the start or the death of a child to its parent."""
        process = super().WorkerProcess(worker)
        process.created, process.exit_reason = time.time_ns() // 1000, None
        process.terminate = partial(_stop, process)
        children.append(process)
        return process

    def apply_async(self, *args: Any, **options: Any) -> Any:
        """Set no timer for ``NO_LIMIT``. Billiard would replace None by the pool's default."""
        lifted = {
            name: getattr(self, name)
            for name in ("soft_timeout", "timeout")
            if options.get(name) == NO_LIMIT
        }
        for name in lifted:
            options[name] = None
            setattr(self, name, None)
        try:
            return super().apply_async(*args, **options)
        finally:
            for name, default in lifted.items():
                setattr(self, name, default)

    def terminate_job(self, pid: int, sig: int | None = None) -> None:
        super().terminate_job(pid, _STOP if sig in (None, signal.SIGTERM) else sig)

    def process_flush_queues(self, proc: Any) -> None:
        """A killed child may have written half a result, on which Celery would crash or block."""
        if proc.exitcode in (EX_OK, EX_RECYCLE):
            super().process_flush_queues(proc)


class TaskPool(prefork.TaskPool):
    Pool = Pool


def _stop(child: Any) -> None:
    if child.exitcode is None:
        with suppress(ProcessLookupError):
            os.kill(child.pid, _STOP)


def name_of(child: Any, node: str) -> str:
    """How claims name a child. The time distinguishes it from a later one with the same pid."""
    return f"{node}/{child.pid}.{child.created}"


@contextmanager
def attempt() -> Iterator[None]:
    """Contain the processes that a handler starts."""
    pid = os.getpid()
    try:
        yield
    finally:
        if os.getpid() != pid:  # a fork would report the same task a second time
            os._exit(0)
        kill(_overdue)
        _overdue.clear()
        flush_streams()


def flush_streams() -> None:
    """A child ends without doing so, and output to a pipe or file is buffered."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # missing, broken or closed
            stream.flush()


def descendants(pid: int) -> list[psutil.Process]:
    try:
        return psutil.Process(pid).children(recursive=True)
    except psutil.Error:
        return []


def kill(processes: Iterable[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.Error):
            process.kill()


def kill_with_descendants(pid: int) -> None:
    started = descendants(pid)
    # The child first, or its handler would go on as if a subprocess had failed.
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    kill(started)


def _on_soft_time_limit(*_: object) -> None:
    """billiard raises wherever the child is. In an attempt only the handler may be interrupted."""
    if not current_task:
        return  # the signal is late
    # A plain task that a handler calls like a function becomes the current one.
    if not (getattr(current_task, "is_operation", False) or soft_time_limit.timer().recording):
        raise SoftTimeLimitExceeded
    interrupt_handler()


def interrupt_handler() -> None:
    # Listed now, because the exception may end a shell and leave its children without a parent.
    _overdue.extend(descendants(os.getpid()))
    soft_time_limit.expire()


def detach_forks() -> None:
    """A handler's forks leave its connections alone, and end at SIGTERM."""
    own = threading.local()

    def before() -> None:
        # Otherwise the inherited handler would swallow a signal that comes at once.
        own.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def after() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, own.mask)

    def in_fork() -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        after()
        for connection in connections.all(initialized_only=True):
            forks.detach(connection)

    os.register_at_fork(before=before, after_in_parent=after, after_in_child=in_fork)
