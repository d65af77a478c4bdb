"""The children of the prefork pool, with every override of Celery's and billiard's pool classes.

``test_misbehaving_handlers.py`` and ``test_lost_child.py`` fail if an override stops working.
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

#: The signal with which the main process ends a child, since children ignore billiard's usual
#: SIGTERM. Billiard handles both signals alike.
_STOP = signal.SIGQUIT
#: In the main process: the children whose end has not been handled yet.
children: list[Any] = []
#: In a child: the processes that the handler had started when its soft time limit expired. They are
#: killed after the attempt.
_overdue: list[psutil.Process] = []


class Child(asynpool.Worker):
    def workloop(self, *args: Any, **kwargs: Any) -> Any:
        """Install the child's signal handlers, and run billiard's loop.

        ``worker_process_init`` would be too early, because billiard sets its own handlers after it.
        """
        _prepare_child()
        signal.signal(SIG_SOFT_TIMEOUT, _on_soft_time_limit)
        # Ignore SIGTERM, and leave the shutdown to the main process. Heroku and systemd send that
        # signal to every process. Don't use SIG_IGN, which the programs that a handler starts would
        # inherit.
        exit_at_once = signal.signal(signal.SIGTERM, lambda *_: None)
        signal.siginterrupt(signal.SIGTERM, False)
        try:
            return super().workloop(*args, **kwargs)
        finally:
            # Restore the handler, because billiard confirms a child's last message with SIGTERM.
            signal.signal(signal.SIGTERM, exit_at_once)


def _prepare_child() -> None:
    soft_time_limit.watch_queries()
    detach_forks()
    # Let handlers use ``multiprocessing``. It forbids a daemon process to have children, and cannot
    # pass billiard's type of ``authkey`` to them.
    process = current_process()
    process.daemon = False
    vars(BaseProcess)["authkey"].fset(process, bytes(process.authkey))


class Pool(asynpool.AsynPool):
    Worker = Child

    def WorkerProcess(self, worker: Child) -> Any:  # noqa: N802
        """Create a child process, and add it to ``children``.

        Celery has no signal that reports the start or the death of a child to its parent.
        """
        process = super().WorkerProcess(worker)
        process.created, process.exit_reason = time.time_ns() // 1000, None
        process.terminate = partial(_stop, process)
        children.append(process)
        return process

    def apply_async(self, *args: Any, **options: Any) -> Any:
        """Submit a task, without a timer for a time limit of ``NO_LIMIT``.

        The pool's default limit is cleared meanwhile, because billiard would use it in place of
        None.
        """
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
        """Read a child's remaining results only if it has exited normally.

        A killed child may have written half a result, on which Celery would crash or block.
        """
        if proc.exitcode in (EX_OK, EX_RECYCLE):
            super().process_flush_queues(proc)

    def _track_child_process(self, proc: Any, hub: Any) -> None:
        """Skip a child that Celery has stopped watching, or every reconnection would fail.

        When children die together, Celery can take the end of one for the end of a new child that
        has the same file descriptor. The consumer's timer still notices when the new child dies.
        """
        if getattr(proc, "_sentinel_poll", "not watched yet") is not None:
            super()._track_child_process(proc, hub)


class TaskPool(prefork.TaskPool):
    Pool = Pool


def _stop(child: Any) -> None:
    if child.exitcode is None:
        with suppress(ProcessLookupError):
            os.kill(child.pid, _STOP)


def name_of(child: Any, node: str) -> str:
    """Return the name under which a child claims calls: ``<worker>/<pid>.<creation time>``.

    The time distinguishes the child from a later one with the same pid.
    """
    return f"{node}/{child.pid}.{child.created}"


@contextmanager
def attempt() -> Iterator[None]:
    """Clean up after the attempt in this block.

    A fork that returns from the handler exits, the processes that were running at the soft time
    limit are killed, and output is flushed.
    """
    pid = os.getpid()
    try:
        yield
    finally:
        if os.getpid() != pid:  # the handler's fork would report the same task a second time
            os._exit(0)
        kill(_overdue)
        _overdue.clear()
        flush_streams()


def flush_streams() -> None:
    """Flush stdout and stderr, because a child exits without writing its buffered output."""
    for stream in (sys.stdout, sys.stderr):
        # The stream may be missing, broken or closed.
        with suppress(AttributeError, OSError, ValueError):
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
    # Kill the child before its subprocesses, or its handler would go on as if a subprocess had
    # failed.
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    kill(started)


def _on_soft_time_limit(*_: object) -> None:
    """Handle the signal of the soft time limit.

    billiard would raise the exception wherever the child is. In an attempt, only the handler may be
    interrupted, and not Sekali's own code.
    """
    if not current_task:
        return  # the task has ended before the signal arrived
    # Outside an attempt, raise as billiard does. The timer is checked too, because a plain task
    # that a handler calls like a function becomes ``current_task``.
    if not (getattr(current_task, "is_operation", False) or soft_time_limit.timer().recording):
        raise SoftTimeLimitExceeded
    interrupt_handler()


def interrupt_handler() -> None:
    # List the subprocesses before raising, because the exception may end a shell and leave its
    # children without a parent.
    _overdue.extend(descendants(os.getpid()))
    soft_time_limit.expire()


def detach_forks() -> None:
    """Make a handler's forks leave the parent's database connections alone, and exit at SIGTERM."""
    own = threading.local()

    def before() -> None:
        # Block SIGTERM during the fork. Otherwise the inherited signal handler would swallow a
        # SIGTERM that comes at once.
        own.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def after() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, own.mask)

    def in_fork() -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        after()
        for connection in connections.all(initialized_only=True):
            forks.detach(connection)

    os.register_at_fork(before=before, after_in_parent=after, after_in_child=in_fork)
