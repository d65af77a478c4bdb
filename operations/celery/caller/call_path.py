"""The path of a call from ``delay()`` to its row and its message, from top to bottom.

1. :func:`send_task` takes the place of Celery's method, and finds the call's task.
2. :func:`_send` runs all of Celery's own code, with a :class:`StandIn` for kombu's producer.
3. The stand-in gets the finished message, and turns it into an ``OutgoingCall``.
4. ``storing`` inserts the row, in the caller's transaction if there is one, and has the message
   published after the commit.

Each special case leaves this path for a module of its own.
"""

import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from celery import Celery
from kombu.exceptions import EncodeError

from locks.cache import running_calls
from operations.celery import celery_hooks
from operations.celery.caller import (
    blocking,
    groups,
    inside_tasks,
    keyed_views,
    left_out,
    own_options,
    selecting,
    storing,
)
from operations.celery.caller.call import OutgoingCall
from operations.celery.caller.kept_messages import KeptMessages
from operations.celery.calls import addresses, routes, running, signatures
from operations.celery.calls.message import Message, arguments_in
from operations.celery.tasks import declaration, missing
from operations.formats import nesting, task_ids
from operations.formats.names import name_of
from operations.formats.stored_call import MEMBERS
from sekali.annotations import signature_of

#: The options that ``send_task()`` also takes by position.
_POSITIONAL = list(signature_of(Celery.send_task).parameters)[4:]


@celery_hooks.explaining(celery_hooks.CELERY_WORKER)
def send_task(
    app: Any,
    patched: Any,
    name: str,
    args: Any = None,
    kwargs: Any = None,
    *more: Any,
    **options: Any,
) -> Any:
    """Store a call, and return its ``AsyncResult``.

    :param patched: the application's own replacement for ``send_task()``, if it had one
    """
    # Look up the class's ``send_task()`` at each call, because Sentry and tests replace that method
    # after ``make_durable()`` has run.
    call = partial(patched or partial(type(app).send_task, app), name, args, kwargs)
    options |= zip(_POSITIONAL, more, strict=False)
    running_calls.before_call()
    own = own_options.take(options)
    own_options.strip_ticket(options)
    task, why_not = selecting.find_task(app, name, args, kwargs, options)
    if why_not:
        left_out.refuse_key(name, own, why_not)
        return selecting.leave_to_celery(app, task, options, call)
    if nesting.is_call_too_deep(args, kwargs, map(options.get, signatures.CARRYING)):
        raise EncodeError(f"{name}: {nesting.TOO_DEEP}")
    if "key" in own:
        declaration.declare_old_names(task, app.tasks)
    return _send(task, own, options, call)


def _send(task: Any, own: dict[str, Any], options: dict[str, Any], call: Callable[..., Any]) -> Any:
    """Let Celery build the message, and publish it to a :class:`StandIn`."""
    producer = StandIn(task, own, options)
    task_id = str(options.get("task_id") or task_ids.task_id_of(producer.id))
    result = call(**options | {"producer": producer, "task_id": task_id})
    with suppress(TypeError):  # a test's ``send_task()`` may return None
        producer.result = weakref.ref(result)
    if producer.task_id in (None, task_id):
        return result
    # A key or ``unique`` has merged the call into an earlier one, so return that call's result.
    earlier = task.AsyncResult(producer.task_id)
    earlier.ignored = result.ignored
    return earlier


class StandIn(KeptMessages):
    """Replaces kombu's producer for one call, and stores the message that Celery publishes."""

    def __init__(self, task: Any, own: dict[str, Any], options: dict[str, Any]) -> None:
        is_drained = running.current.get() is not None and not running.is_in_worker()
        super().__init__(task.app, is_drained, on_commit=own.pop(own_options.ON_COMMIT, None))
        self.task, self.kind = task, declaration.kind_of(task)
        self.id = task_ids.new_operation_id()
        self._is_admitted = own.pop(own_options.ADMITTED_BY, None) == self.kind.name
        #: A function that may keep a call in order to store it later, and returns whether it has.
        self._hold: Callable[[OutgoingCall], bool] | None = own.pop(own_options.HOLD, None)
        self._own, self._options = own, options
        #: The producer that a group or beat has passed. Publishing reuses it, because the pool may
        #: allow no second producer.
        self._given = options.get("producer") or options.get("publisher")
        self.task_id: str | None = None

    def publish(self, body: Any, **options: Any) -> None:
        if "correlation_id" not in options:  # the event ``task-sent``, and not the task's message
            if self.is_left or not self.is_drained:
                self.announce(body, options, self._given)
            return
        self.message = body, options
        queue = routes.destination(self.app, options)
        # ``is_left`` is already set if Celery is publishing a callback again after an error.
        if queue is None or self.is_left:
            self._publish_plainly(queue)
            return
        message = Message.of(self.app, body, options, queue)
        if isinstance(self.task, missing.Placeholder):
            self._forget_default_route(message)
        named = {}
        if self.kind.task and self.kind.task.members != MEMBERS:  # an option names an argument
            named = declaration.named_arguments(self.task, *arguments_in(body))
        self.task_id = blocking.query(partial(self._take, message, named, groups.current()))

    def _take(self, message: Message, named: dict[str, Any], group: groups.Group | None) -> str:
        """Store the call, or hand it to whatever stores it later. Return its task id."""
        call = OutgoingCall(
            self.task, self.kind, self.id, message, named, self._own, self._options, self
        )
        call.submission.deployment = groups.once(addresses.deployment_of, self.app)
        if self._is_admitted:
            call.submission.can_be_refused = False
        if (run := running.current.get()) and inside_tasks.take(call, run, group, self._given):
            return call.task_id
        if group:
            groups.take(call, group, self._given)
        elif not (self._hold and self._hold(call)):
            storing.store([call], self._given)
        return call.task_id

    def _publish_plainly(self, queue: str | None) -> None:
        if queue is None:
            left_out.refuse_key(self.task.name, self._own, "it goes to several queues")
        keyed_views.publish(self, self.task, self._given)

    def _forget_default_route(self, message: Message) -> None:
        """Leave the route to the dispatcher of newer code, which knows the task's own queue."""
        is_chosen = any(map(self._options.get, ("queue", "exchange", "routing_key")))
        if not is_chosen and message.queue == name_of(self.app.conf.task_default_queue):
            message.queue = ""
            message.options |= {"exchange": "", "routing_key": ""}

    def revive(self, _connection: Any) -> None:
        """Revive the given producer. Celery calls this before it publishes a callback again."""
        if self._given:
            self._given.revive(self._given.connection)
