"""Keeps an unresponsive server from holding up the dispatcher's other work.

A time-out can't do that, because those of a result backend or a broker belong to the project, and
its clients may retry for ever. So a step that needs a server other than PostgreSQL runs in a helper
thread, on the dispatcher's own database connection, while the dispatcher waits for it. If the step
takes too long, it keeps that connection, and the dispatcher goes on with a new one. Until the step
has ended, all others that need the same servers are left out.

A long step may only have much to do, such as sending thousands of countdowns. So a step is reported
as stalled only when it makes no progress, which its loops show through :func:`with_progress`.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from queue import Queue
from typing import Any

from django.db import DEFAULT_DB_ALIAS, Error, OperationalError, connections

from operations.observability import logs
from operations.store.database.swapping import as_default, make_default
from sekali import fork_gate

log = logs.get_logger(__name__)

#: The name under which :func:`run` runs steps that need the operations' broker.
OWN_BROKER = "Sekali's broker"


#: Seconds for which the dispatcher waits for a step in a helper thread before going on without it.
#: A healthy step takes less. A step that makes no progress for this long is reported as stalled.
PATIENCE = 3.0
#: Replaces ``PATIENCE`` as the dispatcher's wait if the step's servers have been slow, or if
#: another step is still running. Several servers may hang at once, and the waits for them add up.
SHORT_PATIENCE = 1.0


class _Helper:
    """The thread that runs all steps for one set of servers.

    The thread is reused, since Celery opens new connections in each thread.
    """

    def __init__(self) -> None:
        self._jobs: Queue[Callable[[], None] | None] = Queue()
        self.is_busy = self.was_slow = self.has_stalled = False
        self.progressed_at = 0.0
        self.thread = fork_gate.Thread(
            target=self._serve, name="sekali-dispatcher-helper", daemon=True
        )
        self.thread.start()

    def start[T](self, step: Callable[[], T], db: Any) -> Future[T]:
        outcome: Future[T] = Future()
        self.is_busy, self.has_stalled, self.progressed_at = True, False, time.monotonic()
        self._jobs.put(partial(copy_context().run, self._run, step, db, outcome))
        return outcome

    def stop(self) -> None:
        self._jobs.put(None)

    def _serve(self) -> None:
        for job in iter(fork_gate.resting()(self._jobs.get), None):
            job()
        connections.close_all()

    def _run[T](self, step: Callable[[], T], db: Any, outcome: Future[T]) -> None:
        began = time.monotonic()
        _own_helper.set(self)
        try:
            with as_default(db):
                finish = partial(outcome.set_result, step())
        except BaseException as error:  # noqa: BLE001  (whoever reads the outcome gets it)
            finish = partial(outcome.set_exception, error)
        close_failed_connections()
        self.was_slow, self.is_busy = time.monotonic() - began > PATIENCE, False
        finish()


class _Helpers:
    def __init__(
        self, guard: Callable[[], AbstractContextManager[None]], on_stall: Callable[[], None]
    ) -> None:
        self._guard, self._on_stall = guard, on_stall
        self._by_servers: dict[str, _Helper] = {}

    def run[T](self, servers: str, step: Callable[[], T]) -> T | None:
        if servers not in self._by_servers:
            self._by_servers[servers] = _Helper()
        helper, db = self._by_servers[servers], connections[DEFAULT_DB_ALIAS]
        self._report_stalls()
        if helper.is_busy:
            return None
        is_wary = helper.was_slow or any(each.is_busy for each in self._by_servers.values())
        outcome = helper.start(step, db)
        wait_at_rest = fork_gate.resting()(wait)
        while not wait_at_rest([outcome], SHORT_PATIENCE if is_wary else PATIENCE).done:
            if _replace(db):
                outcome.add_done_callback(partial(self._finish_late, db))
                self._report_stalls()
                return None
        return outcome.result()

    def stop(self) -> None:
        """Stop the threads, but let running steps finish: one may be in a project's callback."""
        for servers, helper in self._by_servers.items():
            helper.stop()
            if helper.is_busy:
                reason = f"The dispatcher waits for a step that needs {servers}."
                log.warning("shutdown_delayed", extra={"count": 1, "reason": reason})
        for helper in self._by_servers.values():
            with fork_gate.resting():
                helper.thread.join()

    def _report_stalls(self) -> None:
        """Log ``dispatcher_step_stalled`` once for each step that has stopped making progress."""
        for servers, helper in self._by_servers.items():
            is_stuck = helper.is_busy and time.monotonic() - helper.progressed_at >= PATIENCE
            if is_stuck and not helper.has_stalled:
                helper.has_stalled = True
                reason = f"It makes no progress. Besides PostgreSQL, it needs {servers}."
                log.warning("dispatcher_step_stalled", extra={"reason": reason})
                self._on_stall()

    def _finish_late(self, db: Any, outcome: Future[Any]) -> None:
        with closing(db), as_default(db), self._guard():
            outcome.result()


_current: ContextVar[_Helpers | None] = ContextVar("helper_threads", default=None)
_own_helper: ContextVar[_Helper | None] = ContextVar("own_helper", default=None)


@contextmanager
def enabled(
    guard: Callable[[], AbstractContextManager[None]], on_stall: Callable[[], None]
) -> Iterator[None]:
    """Let :func:`run` use helper threads during this block.

    :param guard: deals with the error of a step for which the dispatcher no longer waits
    :param on_stall: is called when a step has stopped making progress
    """
    helpers = _Helpers(guard, on_stall)
    with as_default(_copy_of(connections[DEFAULT_DB_ALIAS])):
        try:
            with _current.set(helpers):
                yield
        finally:
            helpers.stop()
            connections[DEFAULT_DB_ALIAS].close()


def run[T](servers: str, step: Callable[[], T]) -> T | None:
    """Run a step that needs servers other than PostgreSQL. Call this outside any transaction.

    :param servers: names them for the log, such as "the cache". Steps that name the same servers
        run one at a time
    :returns: the step's result; or None if it takes too long, or an earlier step still runs
    """
    helpers = _current.get()
    return helpers.run(servers, step) if helpers else step()


def with_progress[T](items: Iterable[T]) -> Iterator[T]:
    """Yield the items, and count each one as progress of the step that this thread runs, if any."""
    helper = _own_helper.get()
    for item in items:
        if helper:
            helper.progressed_at = time.monotonic()
        fork_gate.give_way()
        yield item


def close_failed_connections() -> None:
    """Close this thread's connections to non-default databases on which an error occurred.

    Django closes a broken connection only at the end of a request, so every later step would fail.
    """
    for db in connections.all(initialized_only=True):
        if db.alias != DEFAULT_DB_ALIAS and db.errors_occurred:
            with suppress(Error):
                db.close()


def _copy_of(db: Any) -> Any:
    """Return a connection with the same settings, which any thread may use."""
    copy = type(db)(db.settings_dict, db.alias)
    copy.inc_thread_sharing()
    copy.is_sekalis = True
    return copy


def _replace(db: Any) -> bool:
    """Give this thread a new default connection, or return False if connecting fails.

    After False, the dispatcher must keep waiting for the step that uses ``db``.
    """
    new = _copy_of(db)
    try:
        new.ensure_connection()
    except OperationalError:
        new.close()
        return False
    make_default(new)
    return True
