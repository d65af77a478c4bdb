"""Takes a message where Celery publishes it. All of Celery's code before that runs."""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from celery.backends.base import Backend
from celery.result import task_join_will_block

from operations.celery.caller import blocking, groups, left_out, outgoing, storing
from operations.celery.caller.sender import Sender, Subscription
from operations.celery.caller.storing import Call, Fate
from operations.celery.calls import addresses, publishing, routes
from operations.celery.calls.message import OWN, Message
from operations.celery.tasks import running
from operations.database import DatabaseUnavailable
from operations.kinds import Kind
from sekali import task_ids

_OWN_OPTIONS = ("key", "scope", "owner")

_awaits_commit: ContextVar[bool] = ContextVar("awaits_commit", default=False)


@contextmanager
def not_before_commit() -> Iterator[None]:
    """A call in this block waits for the commit even if it turns out to be left to Celery."""
    token = _awaits_commit.set(True)
    try:
        yield
    finally:
        _awaits_commit.reset(token)


def take_own_options(options: dict[str, Any]) -> dict[str, Any]:
    stamps = options.get("stamped_headers") or ()
    return {
        name: options.pop(name) for name in _OWN_OPTIONS if name in options and name not in stamps
    }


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
    task_id = str(options.get("task_id") or task_ids.task_id_of(producer.id))
    _postpone_subscriptions(task.app.backend)
    with left_out.accounted_for():
        result = call(**options | {"producer": producer, "task_id": task_id})
    with suppress(TypeError):  # a test's ``send_task()`` may return None
        producer.sender.result = weakref.ref(result)
    if producer.task_id in (None, task_id):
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
                producer.sender.subscription = Subscription(backend, subscribe)
            return None

        backend.on_task_call = on_task_call


class StandIn:
    """The producer of one call."""

    def __init__(self, task: Any, kind: Kind, own: dict[str, Any], options: dict[str, Any]) -> None:
        self.task, self.kind, self.own, self.id = task, kind, own, task_ids.new_operation_id()
        self.app, self._options = task.app, options
        #: That of a group or of beat.
        self.given = options.get("producer") or options.get("publisher")
        self.task_id: str | None = None
        is_drained = running.current.get() is not None and not running.is_in_worker()
        self.sender = Sender(self.app, is_drained, _awaits_commit.get())

    @property
    def connection(self) -> Any:
        """Celery only asks it which errors are worth a retry."""
        return self.app.producer_pool.connections.connection

    def publish(self, body: Any, **options: Any) -> None:
        if "correlation_id" not in options:
            self._announce(body, options)
            return
        self.sender.message = body, options
        queue = routes.destination(self.app, options) if self.kind.relayed else self.kind.queue
        if queue is None:
            left_out.refuse_key(self.task.name, self.own, "it goes to several queues")
        if queue is None or self.sender.is_left:  # Celery repeats a callback after an error
            self.sender.as_before(self.given)
            return
        message = Message.of(self.app, body, options, queue)
        named = storing.named_arguments(self.task, body)
        self.task_id = blocking.query(partial(self._take, message, named, groups.current())).task_id

    def revive(self, _connection: Any) -> None:
        """Celery calls this before it publishes a callback again."""
        if self.given:
            self.given.revive(self.given.connection)

    def _take(self, message: Message, named: dict[str, Any], group: groups.Group | None) -> Call:
        call = Call(
            self.task, self.kind, message, named, self.own, self.id, self._options, self.sender
        )
        if self.kind.relayed:
            call.submission.deployment = groups.once(addresses.deployment_of, self.app)
            call.submission.queue = message.queue
        try:
            fate = call.prepare()
        except DatabaseUnavailable as error:
            outgoing.send_unstored(call, error, self.given)
            return call
        if fate is Fate.NEXT_ATTEMPT:
            outgoing.hand_over([call], self.given)
        elif fate is Fate.LATER_OPERATION and (run := running.current.get()):
            together = group.postponed if group else []
            if not together:
                run.postponed.append(partial(outgoing.store, together))
            together.append(call)
        elif group:
            group.add(call, self.given)
        else:
            outgoing.store_or_send([call], self.given)
        return call

    def _announce(self, event: Any, options: dict[str, Any]) -> None:
        """Flower must not show a call that was rolled back, or that its workers will not report."""
        sender = self.sender
        if not sender.is_left and (not self.kind.relayed or sender.is_drained):
            return
        if not (sender.is_left or sender.is_committed):
            sender.events.append((event, options))
        elif sender.is_left or not publishing.breaker_of(self.app).is_open:
            with self.app.producer_or_acquire(self.given) as producer:
                producer.publish(event, **options)  # after an error, Celery keeps the event
