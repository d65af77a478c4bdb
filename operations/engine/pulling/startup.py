"""Makes a worker know the operations, and read their queues.

A worker reads the operations' queues that ``-Q`` names. Without ``-Q``, a prefork worker on the
operations' broker reads them all. Other pools don't, because only a process can be killed.
"""

import os
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import bootsteps, current_app
from celery.app import trace
from celery.concurrency import prefork
from celery.utils.text import str_to_list
from kombu.entity import Exchange, Queue

from operations.celery.caller import left_out
from operations.celery.calls import addresses
from operations.definitions import registry
from operations.engine.broker import selection
from operations.engine.broker.messages import queue_name
from operations.engine.pulling import slot, task, task_events, wake_up
from operations.engine.pulling.threads.pool import Threads
from operations.formats.names import QUEUE_PREFIX, TASK_PREFIX
from operations.models import Node
from operations.store.accepting import deployments

#: Seconds between two readings of the pool's events.
EVENT_INTERVAL = 0.1


def note_queues(instance: Any, options: dict[str, Any], **_: Any) -> None:
    """Receive ``celeryd_init``, which comes before Celery applies and forgets ``-Q`` and ``-X``."""
    named = str_to_list(options.get("queues") or None) or []
    instance.sekali_queues = named, str_to_list(options.get("exclude_queues") or None) or []
    for name in named:
        if name.startswith(QUEUE_PREFIX):
            instance.app.amqp.queues.add(_queue(instance.app, name))


def _queue(app: Any, name: str) -> Any:
    """Return the queue from the project's ``task_queues``, or one of the type that it prefers."""
    if name in app.amqp.queues:
        return app.amqp.queues[name]
    types = app.conf.task_default_queue_type, app.conf.task_create_missing_queue_type
    arguments = {"x-queue-type": "quorum"} if "quorum" in types else None
    # With quorum queues, Celery warns of each direct exchange. No wake-up passes through this one.
    return Queue(name, Exchange(name, "topic"), name, queue_arguments=arguments)


class Operations(bootsteps.Step):
    """Prepares a worker in the constructor, since Celery creates all steps before it starts any.

    :param sekali_connections: how many database connections a pool of threads shares
    """

    def __init__(self, parent: Any, sekali_connections: int | None = None, **options: Any) -> None:
        super().__init__(parent, **options)
        app, parent.runs_operations = parent.app, False
        parent.sekali_broker = partial(selection.of_worker, app)
        parent.sekali_is_bound = not deployments.serves_all(options.get("sekali_role"))
        # A worker that a test has embedded gets no ``celeryd_init``.
        if not hasattr(parent, "sekali_queues") or left_out.why_without_store(app):
            return
        is_home = bool(registry.queues()) and _is_on_broker_of_operations(app)
        is_prefork = issubclass(parent.pool_cls, prefork.TaskPool)
        named, excluded = parent.sekali_queues
        _select_queues(app, excluded, everything=is_home and is_prefork and not named)
        parent.runs_operations = any(
            name.startswith(QUEUE_PREFIX) for name in app.amqp.queues.consume_from
        )
        if not (is_home or parent.runs_operations):
            return
        selection.worker_application = app
        task.register(app, has_default_limits=bool(parent.time_limit or parent.soft_time_limit))
        if is_prefork:
            return
        if parent.pool_cls.is_green and parent.runs_operations:
            raise SystemExit(
                f"Operations cannot run on gevent or eventlet. Remove {QUEUE_PREFIX}* from -Q, or "
                "use --pool=prefork or --pool=threads."
            )
        is_dedicated = options.get("sekali_role") == Node.Role.SEKALI_WORKER
        slot.threads = Threads(parent, sekali_connections, is_dedicated=is_dedicated)


def _is_on_broker_of_operations(app: Any) -> bool:
    home = selection.application()
    return home is not None and addresses.address_of(app) == addresses.address_of(home)


def _select_queues(app: Any, excluded: list[str], *, everything: bool) -> None:
    """Select all queues of operations if asked to, and those of the selected ones' former names."""
    queues = app.amqp.queues
    for kind in sorted(registry.pulled_kinds(), key=lambda kind: bool(kind.alias_of)):
        if kind.alias_of:
            is_wanted = queue_name(registry.get(kind.alias_of).queue) in queues.consume_from
        else:
            is_wanted = everything
        if is_wanted and queue_name(kind.queue) not in excluded:
            queues.select_add(_queue(app, queue_name(kind.queue)))


class WakeUps(bootsteps.StartStopStep):
    """Forwards the events of attempts, and handles wake-ups for operations that are not known."""

    requires = ("celery.worker.consumer:Tasks",)
    _timer: Any = None

    def include_if(self, parent: Any) -> bool:
        if is_needed := parent.app is selection.worker_application:
            parent.on_unknown_task = partial(_on_unknown_task, parent.on_unknown_task)
        return is_needed

    def start(self, parent: Any) -> None:
        self._timer = parent.timer.call_repeatedly(
            EVENT_INTERVAL, lambda: task_events.forward(parent.event_dispatcher)
        )

    def stop(self, _parent: Any) -> None:
        if self._timer is not None:
            self._timer.cancel()


def _on_unknown_task(as_celery: Callable[..., Any], body: Any, message: Any, error: Any) -> Any:
    if str((message.headers or {}).get("task")).startswith(TASK_PREFIX):
        return wake_up.defer_unknown(message)
    return as_celery(body, message, error)


def prepare_child(sender: str | None, **_: Any) -> None:
    """Register the operations in a spawned child, whose application is a new one."""
    if os.getenv("FORKED_BY_MULTIPROCESSING") and selection.worker_application is None:
        app = current_app._get_current_object()
        for each in task.register(app):
            each.__trace__ = trace.build_tracer(each.name, each, app.loader, sender, app=app)
