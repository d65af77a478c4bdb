"""Prepares a *slot*, which is a child process or a thread of the pool, for one turn.

Operations have their own database connection and signal handlers, but only during a turn. A Celery
task in the same slot sees none of them.
"""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from multiprocessing.process import BaseProcess
from typing import Any

import psutil
from billiard import current_process
from billiard.pool import SIG_SOFT_TIMEOUT
from celery.result import allow_join_result
from django.db import connections

from operations.celery.child.session import not_closing
from operations.definitions import Kind
from operations.engine.attempts import session, soft_time_limit
from operations.engine.attempts.executor import Executor
from operations.engine.pulling import TURN, processes
from operations.engine.pulling.threads.pool import Threads
from operations.engine.pulling.turn import AnyExecutor
from operations.observability import traces
from operations.running.attempts import stored_log
from operations.store.database import forks, left_loop
from operations.store.database.swapping import as_default

#: Set in a worker whose pool runs tasks in the main process.
threads: Threads | None = None
#: The names of the turns that are running in this process.
_turns: set[str] = set()
#: In a child: the programs that the handler had started when its soft time limit expired.
_overdue: list[psutil.Process] = []
_preparing = threading.Lock()
#: ``ended_at`` is when this slot has ended its last turn, on the monotonic clock.
_last_turn = threading.local()


@contextmanager
def turn(
    name: str, kind: Kind, *, tasks_wait: bool
) -> Iterator[tuple[Callable[[], AnyExecutor], float]]:
    """Yield a function that returns the executor for one attempt, and the seconds of the turn.

    :param name: the name under which the turn claims calls
    :param tasks_wait: limit the turn to the time that Celery tasks have had since the last one
    """
    since_last = time.monotonic() - getattr(_last_turn, "ended_at", 0)
    with _preparing:
        _prepare_process()
    _turns.add(name)
    try:
        with (
            traces.unrecorded(),
            left_loop.hidden(),
            not_closing(),
            threads.turn(name) if threads else _turn_of_child(name, kind) as prepared,
        ):
            new_executor, seconds = prepared
            yield new_executor, min(seconds, since_last) if tasks_wait else seconds
    finally:
        _turns.discard(name)
        _last_turn.ended_at = time.monotonic()


@contextmanager
def _turn_of_child(name: str, kind: Kind) -> Iterator[tuple[Callable[[], AnyExecutor], float]]:
    # Take further calls for at most 1/200 of the time limit. Celery counts the limit once for all
    # the attempts of one message, and no attempt should lose more than 1% of its time.
    seconds = min(TURN, kind.soft_time_limit / 200, kind.time_limit / 200)
    with (
        as_default(_connection_of_child()),
        # A handler may wait for a task, which runs in another child or on another worker.
        allow_join_result(),
        # billiard would raise the exception wherever the child is, even in Sekali's own code.
        _handling(SIG_SOFT_TIMEOUT, _on_soft_time_limit),
        # Leave the shutdown to the main process. Heroku and systemd send SIGTERM to every process.
        # Don't use SIG_IGN, which the programs that a handler starts would inherit.
        _handling(signal.SIGTERM, lambda *_: None),
    ):
        signal.siginterrupt(signal.SIGTERM, False)
        yield lambda: Executor(name, session.Session()), seconds


@cache
def _connection_of_child() -> Any:
    # Let handlers use ``multiprocessing``. It forbids a daemon process to have children, and cannot
    # pass billiard's type of ``authkey`` to them.
    process = current_process()
    process.daemon = False
    vars(BaseProcess)["authkey"].fset(process, bytes(process.authkey))
    return session.new_connection()


@contextmanager
def _handling(number: int, handler: Callable[..., None]) -> Iterator[None]:
    previous = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, previous)


def _on_soft_time_limit(*_: object) -> None:
    # List the programs before raising, because the exception may end a shell and leave its children
    # without a parent.
    _overdue.extend(processes.descendants(os.getpid()))
    soft_time_limit.expire()


@contextmanager
def attempt() -> Iterator[None]:
    """Clean up after the attempt in this block.

    A fork that returns from the handler exits, the programs that were running at the soft time
    limit are killed, and output is flushed.
    """
    pid = os.getpid()
    try:
        yield
    finally:
        if os.getpid() != pid:  # the handler's fork would report the same task a second time
            os._exit(0)
        processes.kill(_overdue)
        _overdue.clear()
        processes.flush_streams()


@cache
def _prepare_process() -> None:
    soft_time_limit.watch_queries()
    stored_log.listen()
    _detach_forks()


def _detach_forks() -> None:
    """Make a handler's forks leave the parent's database connections alone, and exit at SIGTERM."""
    own = threading.local()

    def before() -> None:
        # Block SIGTERM during the fork. Otherwise the inherited signal handler would swallow a
        # SIGTERM that comes at once.
        own.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def after() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, own.mask)

    def in_fork() -> None:
        if _turns:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            for connection in connections.all(initialized_only=True):
                forks.detach(connection)
        after()

    os.register_at_fork(before=before, after_in_parent=after, after_in_child=in_fork)
