"""The two kinds of process under the supervisor, with every hook into Celery's thread pool."""

import faulthandler
import os
import resource
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache, partial
from typing import Any

import kombu
from billiard.pool import SIG_SOFT_TIMEOUT
from celery import platforms, signals
from celery.apps import worker as stock
from celery.concurrency import thread
from celery.worker import state
from django.db import DEFAULT_DB_ALIAS, connections

from operations.attempts import soft_time_limit
from operations.kinds import registry
from operations.observability import logs
from operations.states.claimed_row import ClaimedRow
from operations.worker import kind_tasks, prefork, startup
from operations.worker.kind_tasks import KindTask
from operations.worker.threads import programs
from operations.worker.threads.attempts import Alone, AmongOthers
from operations.worker.threads.borrower import Borrower, join
from operations.worker.threads.channel import Channel, News
from operations.worker.threads.connection_pool import Pool
from operations.worker.threads.watchdog import Watchdog
from sekali.celery import app

log = logs.get_logger(__name__)


class TaskPool(thread.TaskPool):
    #: Celery keeps this in a global, which threads would restore for each other.
    task_join_will_block = False
    is_supervised = True
    connections: Pool
    watchdog: Watchdog

    def on_start(self) -> None:
        self._busy: set[int] = set()
        self.executor = ThreadPoolExecutor(self.limit, "attempt", join, (self.connections,))

    def register_with_event_loop(self, loop: Any) -> None:
        if kombu.VERSION < (5, 7):  # its loop sleeps on while acknowledgements wait
            loop.call_repeatedly(0.02, lambda: None)

    def on_apply(self, target: Callable[..., Any], *args: Any, **options: Any) -> Any:
        return super().on_apply(partial(self._run, target), *args, **options)

    def _run(self, target: Callable[..., Any], name: str, *args: Any, **kwargs: Any) -> Any:
        db: Any = connections[DEFAULT_DB_ALIAS]
        self._busy.add(threading.get_ident())
        try:
            with nullcontext() if isinstance(app.tasks[name], KindTask) else _plain_task(name, db):
                return target(name, *args, **kwargs)
        finally:
            db.give_back()
            self._busy.discard(threading.get_ident())

    def terminate_task(self, id: str) -> None:
        self.watchdog.terminate(id)

    def terminate_job(self, *_: object) -> None:
        """Celery names a process. Its request calls :meth:`terminate_task` too."""

    def on_stop(self) -> None:
        """Wait for the running tasks, except those that are stuck. The supervisor bounds it."""
        self.executor.shutdown(wait=False, cancel_futures=True)
        while True:
            time.sleep(0.05)  # a thread may have taken a task, and not have noted it yet
            if self._busy.copy() <= self.watchdog.given_up:
                return


class Worker(stock.Worker):
    def install_platform_tweaks(self, worker: Any) -> None:
        """Any other way of stopping is the supervisor's."""
        stock.install_worker_term_handler(worker)
        stock.install_cry_handler()


def run_threads(
    name: str, channel: Channel, *, threads: int, connections: int, **options: Any
) -> None:
    """Run a Celery worker.

    :param name: how claims name this process
    """
    with _own_process():
        _allow_a_socket_for_each_thread()
        programs.install()
        signal.signal(signal.SIGTERM, lambda *_: _stop())
        worker = Worker(app=app, pool_cls=TaskPool, concurrency=threads, **options)
        signals.worker_process_init.send(sender=None)
        worker.pool.connections = Pool(connections, lambda: state.should_stop is not None)
        watchdog = worker.pool.watchdog = Watchdog(channel, _stop, threads)
        kind_tasks.use_threads(
            lambda _: AmongOthers(name, watchdog, channel), threads / connections
        )
        signals.worker_ready.connect(lambda **_: channel.tell(News.READY), weak=False)
        worker.start()
        if watchdog.given_up:  # it may be waiting for a program
            prefork.kill(prefork.descendants(os.getpid()))
        if worker.exitcode:
            raise SystemExit(worker.exitcode)


def run_alone(name: str, row: ClaimedRow, node: str) -> None:
    """Make one attempt. The supervisor enforces its limits as Celery does for a prefork child."""
    signal.signal(SIG_SOFT_TIMEOUT, lambda *_: prefork.interrupt_handler())
    with _own_process():
        startup.prepare_attempts(node)
        signals.worker_process_init.send(sender=None)
        with prefork.attempt():
            Alone(name, row).execute(row.id, registry.get(row.kind), None)


def _plain_task(name: str, db: Borrower) -> AbstractContextManager[None]:
    """With ``make_app()``: a task of the project that is no operation, and so has no watchdog."""
    _warn_once(name)
    return db.handling()


@cache
def _warn_once(name: str) -> None:
    log.warning("task_has_no_time_limit", extra={"task": name})


def _stop() -> None:
    state.should_stop = os.EX_OK


@contextmanager
def _own_process() -> Iterator[None]:
    platforms.set_pdeathsig("SIGKILL")
    # Terminals and service managers signal every process. Programs would inherit SIG_IGN.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    prefork.detach_forks()
    soft_time_limit.watch_queries()
    with suppress(AttributeError, OSError, RuntimeError, ValueError):  # stderr may be no file
        faulthandler.enable(all_threads=False)  # shows which handler has crashed the process
    # Readiness is the supervisor's to report.
    os.environ.pop("NOTIFY_SOCKET", None)
    code = 1
    try:
        yield
        code = 0
    except SystemExit as error:
        log.error("process_failed", extra={"reason": str(error.code)})
    except BaseException:
        log.exception("process_failed")
    finally:
        signals.worker_process_shutdown.send(sender=None, pid=os.getpid(), exitcode=code)
        prefork.flush_streams()
        os._exit(code)  # Python would wait for a stuck thread


def _allow_a_socket_for_each_thread() -> None:
    """The usual limit of 1,024 open files is only for programs that use select()."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 65_536)), hard))
