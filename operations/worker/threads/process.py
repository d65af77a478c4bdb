"""The processes that the supervisor forks, with every override of Celery's thread pool.

:func:`run_threads` makes many attempts at a time, and :func:`run_alone` makes a single one.
"""

import faulthandler
import os
import resource
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import kombu
from billiard.pool import SIG_SOFT_TIMEOUT
from celery import platforms, signals
from celery.apps import worker as stock
from celery.concurrency import thread
from celery.worker import state
from django.db import DEFAULT_DB_ALIAS, connections

from operations.attempts import soft_time_limit
from operations.database import left_loop
from operations.kinds import registry
from operations.observability import logs
from operations.states.claimed_row import ClaimedRow
from operations.worker import consumer, kind_tasks, prefork, startup
from operations.worker.threads import programs
from operations.worker.threads.attempts import Alone, AmongOthers
from operations.worker.threads.borrower import join
from operations.worker.threads.channel import Channel, News
from operations.worker.threads.connection_pool import Pool
from operations.worker.threads.watchdog import Watchdog
from sekali.celery import app

log = logs.get_logger(__name__)


class TaskPool(thread.TaskPool):
    #: Always allow ``get()`` inside a task. Celery keeps this flag in a global, so threads that
    #: changed and restored it would disturb each other.
    task_join_will_block = False
    is_supervised = True
    connections: Pool
    watchdog: Watchdog

    def on_start(self) -> None:
        self._busy: set[int] = set()
        self.executor = ThreadPoolExecutor(self.limit, "attempt", join, (self.connections,))

    def register_with_event_loop(self, loop: Any) -> None:
        # Wake the event loop often, because an older kombu keeps sleeping while acknowledgements
        # wait.
        if kombu.VERSION < (5, 7):
            loop.call_repeatedly(0.02, lambda: None)

    def on_apply(self, target: Callable[..., Any], *args: Any, **options: Any) -> Any:
        return super().on_apply(partial(self._run, target), *args, **options)

    def _run(self, target: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with left_loop.hidden():
            db: Any = connections[DEFAULT_DB_ALIAS]
        self._busy.add(threading.get_ident())
        try:
            return target(*args, **kwargs)
        finally:
            with left_loop.hidden():
                db.give_back()
            self._busy.discard(threading.get_ident())

    def terminate_task(self, id: str) -> None:
        self.watchdog.terminate(id)

    def terminate_job(self, *_: object) -> None:
        """Do nothing, since Celery passes only a process id, which all threads share.

        The request also calls :meth:`terminate_task`, which ends the right attempt.
        """

    def on_stop(self) -> None:
        """Wait for the running tasks, except those that are stuck.

        The supervisor limits the wait.
        """
        self.executor.shutdown(wait=False, cancel_futures=True)
        while True:
            # Sleep first, because a thread may have taken a task and not be in ``_busy`` yet.
            time.sleep(0.05)
            if self._busy.copy() <= self.watchdog.given_up:
                return


class Worker(stock.Worker):
    def install_platform_tweaks(self, worker: Any) -> None:
        """Install only Celery's handlers for SIGTERM and for printing stack traces.

        The supervisor handles every other way of stopping.
        """
        stock.install_worker_term_handler(worker)
        stock.install_cry_handler()


def run_threads(
    name: str, channel: Channel, *, threads: int, connections: int, **options: Any
) -> None:
    """Run a Celery worker with a thread pool in this process.

    :param name: the name under which this process claims calls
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
        consumer.giving_up.connect(lambda **_: channel.tell(News.FAILING), weak=False)
        worker.start()
        if watchdog.given_up:  # kill any subprocess that a stuck thread may be waiting for
            prefork.kill(prefork.descendants(os.getpid()))
        if worker.exitcode:
            raise SystemExit(worker.exitcode)


def run_alone(name: str, row: ClaimedRow, node: str) -> None:
    """Make one attempt. The supervisor enforces its limits as Celery does for a prefork child."""
    signal.signal(SIG_SOFT_TIMEOUT, lambda *_: prefork.interrupt_handler())
    with _own_process():
        startup.prepare_attempts(node)
        signals.worker_process_init.send(sender=None)
        with prefork.attempt(), left_loop.hidden():
            Alone(name, row).execute(row.id, registry.get(row.kind), None)


def _stop() -> None:
    state.should_stop = os.EX_OK


@contextmanager
def _own_process() -> Iterator[None]:
    platforms.set_pdeathsig("SIGKILL")
    # Leave these signals to the supervisor, since terminals and service managers send them to every
    # process. Don't use SIG_IGN, which subprocesses would inherit.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    prefork.detach_forks()
    soft_time_limit.watch_queries()
    with suppress(AttributeError, OSError, RuntimeError, ValueError):  # stderr may be no file
        faulthandler.enable(all_threads=False)  # shows which handler has crashed the process
    # Keep this process from notifying systemd, because the supervisor reports readiness.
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
        os._exit(code)  # a normal exit would wait for a stuck thread


def _allow_a_socket_for_each_thread() -> None:
    """Raise the limit of open files, up to 65,536.

    The usual limit of 1,024 exists only for programs that use select().
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 65_536)), hard))
