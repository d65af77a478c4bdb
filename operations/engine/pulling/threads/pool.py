"""What the threads of one worker share while they run operations."""

import faulthandler
import os
import resource
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NoReturn

from celery import signals
from celery.result import allow_join_result
from celery.worker import state

from operations.celery.main.tickets import snapshot
from operations.definitions import Kind
from operations.engine.pulling import TURN, processes
from operations.engine.pulling.lost_claims import Ending
from operations.engine.pulling.threads import programs
from operations.engine.pulling.threads.attempts import Gate, OnThread
from operations.engine.pulling.threads.borrower import new_borrower
from operations.engine.pulling.threads.connection_pool import Pool
from operations.engine.pulling.threads.overtime import Overtime
from operations.engine.pulling.threads.watchdog import Watchdog
from operations.observability import logs, process_counts, traces
from operations.running.attempts import event_loop
from operations.store.database.swapping import as_default

log = logs.get_logger(__name__)

#: The usual number of shared connections. With more, busy threads mostly compete for the GIL.
CONNECTIONS = 5
#: The longest turn. Threads also wait for database connections, so their turn is ``TURN`` times the
#: number of threads that share one.
LONGEST_TURN = 2.0


def _is_stopping() -> bool:
    return state.should_stop is not None or state.should_terminate is not None


class Threads:
    """Starts its own threads at the first turn, since a worker may only ever run tasks.

    :param is_dedicated: the worker is a ``sekali_worker``, which runs no Celery tasks
    """

    def __init__(self, worker: Any, connections: int | None, *, is_dedicated: bool) -> None:
        self._worker, self._size, self._is_dedicated = worker, int(worker.concurrency), is_dedicated
        self._connections = connections or min(self._size + 1, CONNECTIONS)
        self._own, self._starting = threading.local(), threading.Lock()
        self._gate, self._overtime = Gate(_is_stopping), Overtime()
        self._watchdog = Watchdog(self._stop_if_stuck)
        self._lender: Pool | None = None
        self._exit_code, self._for_good = os.EX_OK, ExitStack()

    def _start(self) -> Pool:
        with self._starting:
            if self._lender is None:
                _allow_a_socket_for_each_thread()
                # Show which handler has crashed the process, unless stderr is no file.
                with suppress(AttributeError, OSError, RuntimeError, ValueError):
                    faulthandler.enable(all_threads=False)
                # Let a handler wait for a task. Celery keeps this flag in a global, so threads that
                # changed and restored it would disturb each other.
                self._for_good.enter_context(allow_join_result())
                programs.install()
                self._watchdog.start()
                self._lender = Pool(self._connections, _is_stopping)
            return self._lender

    @contextmanager
    def turn(self, name: str) -> Iterator[tuple[Callable[[], OnThread], float]]:
        """Like ``slot.turn()``, on a connection that the thread borrows."""
        if (db := getattr(self._own, "db", None)) is None:
            db = self._own.db = new_borrower(self._start())
        seconds = min(TURN * max(self._size / self._connections, 1), LONGEST_TURN)
        try:
            with as_default(db):
                yield partial(OnThread, name, self._gate, self._watchdog), seconds
        finally:
            db.give_back()
            self._gate.leave(name)

    def can_spare_thread(self, kind: Kind) -> bool:
        """Return whether a turn of this operation may go on, since nothing else waits.

        Only ``sekali_worker`` can know that. Any other worker may have tasks in its queues.
        """
        return self._is_dedicated and self._gate.is_open and self._overtime.is_allowed(kind)

    def stop(self, name: str, ending: Ending, reason: str) -> None:
        """Give up the running attempt of the turn with this name."""
        self._watchdog.give_up_turn(name, ending, reason)

    def _stop_if_stuck(self, stuck: int, has_stored_endings: bool) -> None:
        """Stop a worker whose stuck threads hold up its work, and exit without waiting for them."""
        reason = ""
        if 2 * stuck >= self._size:
            reason = "Half of its threads are stuck."
        elif event_loop.is_blocked():  # every other coroutine would run into its time limit
            reason = "A thread is stuck, and the event loop is blocked."
        if reason and not _is_stopping():
            log.error("worker_giving_up", extra={"reason": reason})
            state.should_stop = self._exit_code = 1
        if _is_stopping() and has_stored_endings and len(snapshot(state.active_requests)) <= stuck:
            self._exit()

    def _exit(self) -> NoReturn:
        try:
            signals.worker_shutdown.send(sender=self._worker)
            process_counts.send()
            traces.flush()
            processes.flush_streams()
        finally:
            os._exit(self._exit_code)  # Celery and Python would both wait for every thread


def _allow_a_socket_for_each_thread() -> None:
    """Raise the limit of open files, up to 65,536.

    The usual limit of 1,024 exists only for programs that use select().
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 65_536)), hard))
