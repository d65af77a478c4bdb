"""Takes a message where Celery publishes it. All of Celery's code before that runs."""

import time
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from celery.backends.base import Backend
from celery.backends.rpc import RPCBackend
from celery.result import task_join_will_block
from django.db import connection
from kombu.exceptions import KombuError

from operations.celery.caller import blocking, left_out, storing
from operations.celery.calls import publishing, routes
from operations.celery.calls.message import OWN, Message
from operations.celery.calls.publishing import Ticket
from operations.celery.tasks import running
from operations.celery.tasks.selection import options_of
from operations.database import DatabaseUnavailable, execute, is_read_only, persistently
from operations.kinds import Kind
from operations.middleware import chain
from operations.observability import logs
from sekali import task_ids
from sekali.conf import conf

log = logs.get_logger(__name__)

_OWN_OPTIONS = ("key", "scope", "owner")
#: A task with other options than these relies on its operation.
_HARMLESS = {"keep_arguments", "personal", "queues", "retention", "key_retention", "critical"}
_HARMLESS |= {"dead_letter_retention"}
#: The dispatcher publishes these.
OWE = """
UPDATE operations_operation SET sent_at = NULL, due_at = statement_timestamp()
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation
    WHERE id = ANY(%(ids)s::uuid[]) AND (state = 'pending' AND sent_at IS NOT NULL) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
))
"""


def take_own_options(options: dict[str, Any]) -> dict[str, Any]:
    stamps = options.get("stamped_headers") or ()
    return {name: options.pop(name) for name in _OWN_OPTIONS if name in options.keys() - stamps}


def strip_ticket(options: dict[str, Any]) -> None:
    """A retry inherits the headers of its task, and must not name that one's operation."""
    if OWN in (options.get("headers") or ()):
        options["headers"] = {
            name: each for name, each in options["headers"].items() if name != OWN
        }


def send(
    task: Any, kind: Kind, own: dict[str, Any], options: dict[str, Any], call: Callable[..., Any]
) -> Any:
    """Let Celery make the message, and store it.

    :param call: takes ``options``, and passes its ``producer`` and ``task_id`` to ``send_task()``
    """
    producer = StandIn(task, kind, own, options)
    task_id = options.get("task_id") or task_ids.task_id_of(producer.id)
    _postpone_subscriptions(task.app.backend)
    with left_out.accounted_for():
        result = call(**options | {"producer": producer, "task_id": task_id})
    with suppress(TypeError):  # a test's ``send_task()`` may return None
        producer.result = weakref.ref(result)
    if producer.task_id in (None, str(task_id)):
        return result
    earlier = task.AsyncResult(producer.task_id)  # a key or ``unique`` has led to it
    earlier.ignored = result.ignored
    return earlier


def _postpone_subscriptions(backend: Any) -> None:
    """Celery subscribes to the result first. If that fails, the call must still be stored."""
    subscribes = type(backend).on_task_call is not Backend.on_task_call
    if subscribes and "on_task_call" not in vars(backend):

        def on_task_call(producer: Any, task_id: str) -> Any:
            subscribe = partial(type(backend).on_task_call, backend, task_id=task_id)
            if not isinstance(producer, StandIn):
                return subscribe(producer)
            if not task_join_will_block():
                producer.subscription = backend, subscribe
            return None

        backend.on_task_call = on_task_call


class StandIn:
    """The producer of one call."""

    def __init__(self, task: Any, kind: Kind, own: dict[str, Any], options: dict[str, Any]) -> None:
        self.task, self.kind, self.own, self.id = task, kind, own, task_ids.new_operation_id()
        self.app, self._began = task.app, time.monotonic()
        self._options = options
        #: What the call has returned, once it has.
        self.result: weakref.ref[Any] | None = None
        #: That of a group or of beat. It may be the only one that the pool allows.
        self.given = options.get("producer") or options.get("publisher")
        self.subscription: tuple[Any, Callable[[Any], object]] | None = None
        self.task_id: str | None = None
        self._is_left = self._is_committed = False
        #: ``testing.drain()`` is running the caller, and will run this too.
        self._is_drained = running.current.get() is not None and not running.is_in_worker()
        self._events: list[Callable[[Any], object]] = []

    @property
    def connection(self) -> Any:
        """Celery only asks it which errors are worth a retry."""
        return self.app.producer_pool.connections.connection

    def publish(self, body: Any, **options: Any) -> Any:
        if self._is_left:
            return self._as_before(body, options)
        if "correlation_id" not in options:
            return self._announce(body, options)
        queue = routes.destination(self.app, options) if self.kind.relayed else self.kind.queue
        if queue is None:
            left_out.refuse_key(self.task.name, self.own, "it goes to several queues")
            return self._as_before(body, options)
        message = Message.of(self.app, body, options, queue)
        named = storing.named_arguments(self.task, body)
        on_commit = partial(self._on_commit, message)
        call = storing.Call(
            self.task, self.kind, message, named, self.own, self.id, self._options, on_commit
        )
        needs_store = self._needs_store()
        try:
            self.task_id = blocking.query(partial(self._store, call))
        except DatabaseUnavailable as error:
            # Without its operation, the task would miss the context that middleware captures.
            if needs_store or chain.capture() or chain.default_scope():
                raise
            left_out.report(self.task.name, f"the database is unavailable: {error}")
            if call.has_reached_database and not is_read_only(error.__cause__ or error):
                options["headers"] = options["headers"] | publishing.unconfirmed(self.id)
            return self._as_before(body, options)
        if not self._is_committed:
            self.given = None  # its owner may release it before the commit
        return None

    def revive(self, _connection: Any) -> None:
        """Celery calls this before it publishes a callback again."""
        if self.given:
            self.given.revive(self.given.connection)

    def _store(self, call: storing.Call) -> str | None:
        if self.kind.relayed and connection.in_atomic_block and connection.needs_rollback:
            if running.run_of(call.message.headers["id"]) is None:
                log.warning("task_rolled_back", extra={"task": self.task.name})
                return None  # an error here would hide the one that has broken the transaction
        elif self.kind.relayed and running.current.get() is None:
            left_out.require_tables()
        return call.store()

    def _needs_store(self) -> bool:
        if not self.kind.relayed or options_of(self.task).keys() - _HARMLESS:
            return True
        return any(value is not None for value in self.own.values())

    def _as_before(self, body: Any, options: dict[str, Any]) -> Any:
        self._is_left = True
        with self._producer() as producer:
            if subscription := self.subscription:
                self.subscription = None
                subscription[1](producer)
            return producer.publish(body, **options)

    def _announce(self, event: Any, options: dict[str, Any]) -> None:
        """Flower must not show a call that was rolled back, or that its workers will not report."""
        if not self.kind.relayed or self._is_drained:
            return
        if not self._is_committed:
            self._events.append(lambda producer: publishing.send(producer, event, **options))
        elif not publishing.breaker_of(self.app).is_open:
            with self._producer() as producer:
                producer.publish(event, **options)  # after an error, Celery keeps the event

    def _producer(self) -> AbstractContextManager[Any]:
        return nullcontext(self.given) if self.given else self.app.producer_or_acquire()

    def _on_commit(self, message: Message, ticket: Ticket | None) -> None:
        """The call is safe, so its caller must not notice a failure of the broker."""
        self._is_committed = True
        if self._is_drained or not (ticket or self.subscription or self._events):
            return
        breaker = publishing.breaker_of(self.app)
        try:
            if breaker.may_ask():
                self._publish(message, ticket)
                breaker.succeeded()
                return
        except Exception as error:  # noqa: BLE001  (each transport has its own)
            breaker.failed()
            log.warning("publishing_paused", extra={"task": self.task.name, "reason": str(error)})
        if ticket:
            with suppress(DatabaseUnavailable):  # then it is found as a lost message
                persistently(lambda: execute(OWE, {"ids": [ticket.id]}))

    def _publish(self, message: Message, ticket: Ticket | None) -> None:
        subscription, self.subscription = self.subscription, None
        # Celery unsubscribes when the result is freed, which may be before the commit.
        is_freed = self.result is not None and self.result() is None
        if subscription and is_freed and not isinstance(subscription[0], RPCBackend):
            subscription = None
        events, self._events = self._events, []
        with self._producer() as producer:
            if subscription:
                if isinstance(subscription[0], RPCBackend):  # it uses the broker
                    producer.connection.ensure_connection(max_retries=0)
                publishing.check_backend(subscription[0])
                subscription[1](producer)
            if ticket:
                # After a long transaction, the dispatcher may already have taken it for lost.
                is_late = time.monotonic() - self._began >= conf.SEKALI_LOST_MESSAGE_AGE
                publishing.publish(self.app, producer, message, replace(ticket, is_resent=is_late))
            for announce in events:
                with suppress(KombuError):
                    announce(producer)
