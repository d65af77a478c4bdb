"""Two threads in the main process of a project's own ``celery worker``, after ``make_durable()``.

One renews the claims of the worker's tasks, which a child cannot do while its task holds the GIL.
The other one stores what the worker owes the database. Neither sends a statement while it is idle.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from importlib import import_module
from typing import Any

from celery import bootsteps, signals
from celery.worker import state
from django.db import connection
from kombu.utils.compat import detect_environment
from kombu.utils.objects import cached_property

from operations.celery.caller import left_out, revoking
from operations.celery.calls import receipts
from operations.celery.calls.publishing import Ticket
from operations.celery.main import bookkeeping
from operations.celery.tasks import declaration, own_connection, running, selection
from operations.database import deadline, execute, persistently
from operations.database.dedicated import dedicated
from operations.observability import logs, traces
from operations.observability.repeated_lines import RepeatedLines
from sekali.conf import conf

log = logs.get_logger(__name__)
log.logger.addFilter(RepeatedLines())  # both threads try a database that is down every second

#: Seconds for which a warm shutdown waits for the database, if it has endings to store.
SHUTDOWN_PATIENCE = 600

_LIBRARIES = ("celery.", "kombu.")
_RENEW = """
INSERT INTO operations_heartbeat (operation, claimed_by, expires_at)
SELECT id, claimed_by, statement_timestamp() + %(ttl)s * interval '1 second'
FROM operations_operation
WHERE id = ANY(%(ids)s::uuid[]) AND (claimed_by = ANY(%(holders)s::text[])) IS TRUE
ON CONFLICT (operation) DO UPDATE
SET claimed_by = excluded.claimed_by, expires_at = excluded.expires_at
"""
#: A message that waits in a worker has left its queue, and would be taken for lost.
_HOLD = """
UPDATE operations_operation
SET unclaimed = NULL, due_at = statement_timestamp() + %(age)s * interval '1 second'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation WHERE id = ANY(%(ids)s::uuid[]) AND (
        state = 'pending' AND sent_at IS NOT NULL
        AND due_at < statement_timestamp() + %(age)s * interval '0.5 second'
    ) IS TRUE FOR NO KEY UPDATE SKIP LOCKED
))
"""


class Upkeep(bootsteps.StartStopStep):
    requires = ("celery.worker.components:Pool",)

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        self._worker, self._has_stopped = parent, False
        self._keeper: threading.Thread | None = None
        self._renew_at = self._look_at = 0.0
        self._waiting: set[Ticket] = set()
        self._revoked: set[str] = set()

    def include_if(self, parent: Any) -> bool:
        app = parent.app
        tasks = {task for task in app.tasks.values() if selection.is_of_project(task)}
        selected = sorted(task.name for task in tasks if selection.is_durable(task))
        if why := left_out.why_without_store(app):
            if selected and "DATABASES" in why:
                raise SystemExit(
                    f"This worker cannot run stored calls, because {why}. Give it the database, "
                    "or leave its tasks to Celery, here and in their callers: "
                    f"make_durable(app, exclude={selected!r})."
                )
            # The other reasons are usual in a project's tests.
            report = log.warning if why == left_out.why_no_database() else log.info
            report("tasks_not_durable", extra={"reason": why})
            return False
        declaration.declare_all(app.tasks)
        log.info("tasks_durable", extra={"count": len(selected), "of": len(tasks)})
        return True

    def start(self, parent: Any) -> None:
        running.workers.add(parent.app)
        unlock_in_forks()
        self._has_stopped = False
        signals.worker_shutdown.connect(self._finish, sender=parent)
        self._keeper = threading.Thread(target=self._keep, name="sekali-upkeep", daemon=True)
        self._keeper.start()
        _start_native_thread(self._renew)

    def stop(self, _parent: Any) -> None:
        """Celery stops the pool later, and its tasks still need both threads."""

    def terminate(self, parent: Any) -> None:
        self._has_stopped = True
        running.workers.discard(parent.app)

    def _finish(self, **_: Any) -> None:
        """The pool has stopped. A task whose ending is not stored now would run again."""
        give_up_at = time.monotonic() + SHUTDOWN_PATIENCE
        if bookkeeping.owed:
            reason = "The worker exits when the database has taken the endings of its last tasks."
            log.warning(
                "shutdown_delayed", extra={"count": len(bookkeeping.owed), "reason": reason}
            )
        while bookkeeping.owed and time.monotonic() < give_up_at:
            if self._has_stopped or state.should_terminate is not None:
                break
            time.sleep(0.1)
        self.terminate(self._worker)
        assert self._keeper is not None
        self._keeper.join(5)
        for debt in bookkeeping.owed.copy():
            bookkeeping.report_lost(debt, "The worker has stopped first. The task will run again.")

    def _repeat(self, *steps: Callable[[], None]) -> None:
        """A step that keeps failing, on a locked row for example, does not stop the others."""
        tick = min(0.25, conf.SEKALI_CLAIM_TTL / 6, conf.SEKALI_LOST_MESSAGE_AGE / 4)
        with traces.unrecorded():
            while not self._has_stopped:
                time.sleep(tick)
                if problems := [problem for step in steps if (problem := _try(step))]:
                    log.warning("database_unavailable", extra={"reason": problems[0]})
                    time.sleep(3 * tick)

    def _renew(self) -> None:
        with dedicated():
            self._repeat(self._renew_claims)

    def _renew_claims(self) -> None:
        if time.monotonic() < self._renew_at:
            return
        # A child may have begun a reserved request before this process has heard so.
        tickets = _tickets(state.reserved_requests) | _tickets(state.active_requests)
        if tickets := tickets | _tickets(bookkeeping.owed):
            claims = {"ids": [each.id for each in tickets], "ttl": conf.SEKALI_CLAIM_TTL}
            claims["holders"] = [each.claimed_by for each in tickets]
            with deadline.within(max(conf.SEKALI_CLAIM_TTL / 6, own_connection.BRIEF)):
                persistently(lambda: execute(_RENEW, claims))
        else:
            connection.close()
        self._renew_at = time.monotonic() + conf.SEKALI_CLAIM_TTL / 3

    def _keep(self) -> None:
        self._repeat(bookkeeping.catch_up, bookkeeping.give_back_unclaimed, self._look_around)
        own_connection.close_idle()

    def _look_around(self) -> None:
        if time.monotonic() >= self._look_at:
            self._look_at = time.monotonic() + min(1, conf.SEKALI_LOST_MESSAGE_AGE / 4)
            self._hold_messages()
            self._store_revocations()
            receipts.write(self._worker.app)

    def _hold_messages(self) -> None:
        buckets = list(self._worker.consumer.task_buckets.values())
        limited = [request for each in buckets if each for request, _ in _copy(each.contents)]
        scheduled = getattr(state, "scheduled_requests", ())
        waiting = _tickets(limited) | _tickets(state.reserved_requests) | _tickets(scheduled)
        # Not those that are about to start: a claim passes over a row that is locked.
        staying, self._waiting = waiting & self._waiting, waiting
        if staying:
            ids = [ticket.id for ticket in staying]
            execute(_HOLD, {"ids": ids, "age": conf.SEKALI_LOST_MESSAGE_AGE})

    def _store_revocations(self) -> None:
        """Flower and ``celery control`` only tell the workers."""
        revoked = set(_copy(state.revoked._data))
        for id in list(revoked - self._revoked)[:200]:
            revoking.cancel(id, spare_replays=True)
            self._revoked.add(id)
        self._revoked &= revoked


def _try(step: Callable[[], None]) -> str:
    """Return why it has failed; empty if it has not."""
    with own_connection.Loan():
        try:
            step()
        except Exception as error:  # noqa: BLE001  (the thread must go on)
            connection.close()
            return str(error) or type(error).__name__
    return ""


def _start_native_thread(target: Callable[[], None]) -> None:
    """Under gevent a thread is a greenlet, which a task's blocking C call would hold up."""
    if detect_environment() == "gevent":
        import_module("gevent.monkey").get_original("_thread", "start_new_thread")(target, ())
    else:
        threading.Thread(target=target, name="sekali-claims", daemon=True).start()


@cache
def unlock_in_forks() -> None:
    """The pool may replace a child while the dispatcher is reading a cached property.

    Such a property has one lock for all objects of its class, so that child would hang when it
    publishes. Plain Celery has no other thread in this process.
    """

    def renew_locks() -> None:
        modules = [each for name, each in sys.modules.items() if name.startswith(_LIBRARIES)]
        classes = {
            each for module in modules for each in vars(module).values() if type(each) is type
        }
        for member in (member for cls in classes for member in vars(cls).values()):
            if type(member) is cached_property:
                member.lock = threading.RLock()

    os.register_at_fork(after_in_child=renew_locks)


def _tickets(requests: Iterable[Any]) -> set[Ticket]:
    return {ticket for each in _copy(requests) if (ticket := getattr(each, "ticket", None))}


def _copy(items: Iterable[Any]) -> list[Any]:
    """The worker's main thread changes its collections without a lock."""
    while True:
        with suppress(RuntimeError):
            return list(items)
