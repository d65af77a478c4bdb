"""Two threads in the main process of a project's own ``celery worker``, after ``make_durable()``.

One is a dispatcher, so that the project needs no further process. The other one renews the claims
of the worker's tasks, which a child cannot do while its task holds the GIL.
"""

import os
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import Any

from celery import bootsteps
from celery.worker import state
from django.db import connection
from kombu.utils.objects import cached_property

from operations.celery.caller import left_out, revoking
from operations.celery.calls.publishing import Ticket
from operations.celery.tasks import declaration, own_connection, running, selection
from operations.database import execute
from operations.database.dedicated import dedicated
from operations.dispatch.dispatcher import Dispatcher
from operations.dispatch.migrating import wait_for_migrations
from operations.observability import logs, traces
from sekali.conf import conf

log = logs.get_logger(__name__)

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
UPDATE operations_operation SET due_at = statement_timestamp() + %(age)s * interval '1 second'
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
        self._worker, self._stopping = parent, threading.Event()
        self._threads: list[threading.Thread] = []
        self._renew_at = self._rescue_at = 0.0
        self._waiting: set[Ticket] = set()
        self._revoked: set[str] = set()

    def include_if(self, parent: Any) -> bool:
        if why := left_out.why_without_store(parent.app):
            log.info("tasks_not_durable", extra={"reason": why})
            return False
        for task in parent.app.tasks.values():
            if selection.is_relayed(task):
                declaration.kind_of(task)
        return True

    def start(self, parent: Any) -> None:
        running.workers.add(parent.app)
        unlock_in_forks()
        self._stopping.clear()
        self._threads = [
            threading.Thread(target=self._dispatch, name="sekali-dispatcher", daemon=True),
            threading.Thread(target=self._keep, name="sekali-claims", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def stop(self, parent: Any) -> None:
        """Celery stops the pool later. The claims of its tasks are renewed until they end."""
        self._stopping.set()
        for thread in () if state.active_requests else self._threads:
            thread.join(5)
        running.workers.discard(parent.app)

    def terminate(self, _parent: Any) -> None:
        self._stopping.set()

    def _dispatch(self) -> None:
        def stopping(pause: float) -> bool:
            self._stopping.wait(pause)
            # After an outage of the database, live workers get to renew their claims first.
            while time.monotonic() < self._rescue_at and not self._stopping.wait(0.1):
                pass
            return self._stopping.is_set()

        with dedicated(), traces.unrecorded():
            if wait_for_migrations(stopping, needs_database=True):
                Dispatcher(None).run(stopping)

    def _keep(self) -> None:
        tick = min(1, conf.SEKALI_CLAIM_TTL / 6, conf.SEKALI_LOST_MESSAGE_AGE / 4)
        with dedicated(), traces.unrecorded():
            while not self._stopping.wait(tick) or _tickets(state.reserved_requests):
                try:
                    self._renew_claims()
                    self._hold_messages()
                    self._store_revocations()
                except Exception as error:  # noqa: BLE001  (the thread must go on)
                    log.warning("claim_not_renewed", extra={"reason": str(error)})
                    self._rescue_at = time.monotonic() + 3 * tick
                    connection.close()
                if self._stopping.is_set():
                    if not state.active_requests:
                        break
                    time.sleep(tick)
            own_connection.close_idle()

    def _renew_claims(self) -> None:
        if time.monotonic() >= self._renew_at:
            if tickets := _tickets(state.active_requests):
                claims = {"ids": [each.id for each in tickets], "ttl": conf.SEKALI_CLAIM_TTL}
                execute(_RENEW, claims | {"holders": [each.claimed_by for each in tickets]})
            self._renew_at = time.monotonic() + conf.SEKALI_CLAIM_TTL / 3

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
