"""Prepares a process of Sekali's Celery application. No other process runs any of this."""

import gc
import logging
import os
from contextlib import ExitStack, suppress
from typing import Any

import psutil
from celery import Celery, Task, _state, bootsteps, current_app, signals
from celery.app.amqp import AMQP, Queues
from celery.fixups.django import DjangoFixup
from django.db import Error, connections
from kombu.entity import Queue

from locks.leases.process_identity import set_process_name
from operations.attempts import session, stored_log
from operations.broker import get_broker
from operations.broker.queue_names import HOUSEKEEPING
from operations.broker.transport import Connection
from operations.controls import pauses
from operations.database import DatabaseUnavailable, close_if_in_transaction, deadline
from operations.dependencies.bulkhead import set_pool
from operations.diagnostics import checks
from operations.diagnostics.checks.refused_servers import log_refusals
from operations.dispatch.migrating import wait_for_migrations
from operations.dispatch.presence import Offer, Presence, listed
from operations.kinds import registry
from operations.models import Node
from operations.observability import logs, process_counts, traces
from operations.observability.readiness import tell_ready
from operations.worker import kind_tasks, logging_setup, prefork, remote_control
from sekali import celery_hooks, discovery
from sekali.conf import conf

log = logs.get_logger(__name__)

#: Tasks after which Celery's Django fixup closes the database connection. Its default is one.
CONNECTION_REUSE = 10_000
#: In Celery's configuration: ``sekali_worker`` keeps this worker's row in the record of nodes.
IS_LISTED = "sekali_is_listed"


class Amqp(AMQP):
    """Adds the queues of all kinds. RabbitMQ needs the same arguments from every process."""

    Connection = Connection

    def Queues(self, queues: Any, *args: Any, **kwargs: Any) -> Queues:  # noqa: N802
        found, broker = super().Queues(queues, *args, **kwargs), get_broker()
        for queue in (*registry.queues(), HOUSEKEEPING):
            name, arguments = broker.prefix + queue, broker.arguments(queue)
            # A list needs no declaration, and a full Redis would refuse it.
            options = {"queue_arguments": arguments} if arguments else {"no_declare": True}
            found.select_add(Queue(name, routing_key=name, **options))
        return found


def prepare_program(app: Celery) -> None:
    """Called as a worker, beat or Flower starts, before Celery's Django fixup."""
    celery_hooks.require(celery_hooks.SEKALI_WORKER, app=app)
    discovery.finish()
    _reuse_connections(app)
    checks.exit_on_error()
    # The fixup would load all URLs for the other checks, and ignore the result.
    os.environ["CELERY_SKIP_CHECKS"] = "1"
    app.events.dispatcher_cls = "operations.worker.consumer:EventDispatcher"


def _reuse_connections(app: Celery) -> None:
    """In Celery 5.6, the Django fixup of every application acts in this worker."""
    for each in (app, current_app, *_state._get_active_apps()):
        each.conf["CELERY_DB_REUSE_MAX"] = CONNECTION_REUSE
        # A fixup has read the setting already if the project's tasks were imported.
        for fixup in each._fixups:
            if isinstance(fixup, DjangoFixup):
                fixup.worker_fixup = None


class Setup(bootsteps.Step):
    """Celery creates all steps before it starts one, and so before the pool forks."""

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        if issubclass(parent.pool_cls, prefork.TaskPool):
            set_pool(int(parent.concurrency or 1))
        elif not getattr(parent.pool_cls, "is_supervised", False):
            # Only a process can be stopped when an attempt hangs.
            raise SystemExit(
                "A Sekali worker needs --pool=prefork. For threads, use sekali_worker --threads."
            )
        if reason := get_broker().unsupported():
            raise SystemExit(reason)
        session.configure("worker")
        log_refusals(besides=("BROKER_URL",))  # the consumer reports the broker
        if not getattr(parent.pool_cls, "is_supervised", False):
            wait_for_migrations()
        with suppress(Error, DatabaseUnavailable), traces.unrecorded(), deadline.unless_busy():
            pauses.hold_newcomers()
        connections.close_all()
        _allow_for_size_at_start(parent)
        prepare_attempts(str(parent.hostname))
        # For ``kind_tasks``, since Celery's command line does not change the setting.
        parent.app.conf.worker_max_tasks_per_child = parent.max_tasks_per_child
        kind_tasks.remove_other_tasks(parent.app)
        _consume_alias_queues(parent.app.amqp.queues)
        if not parent.app.conf.get(IS_LISTED):
            _list_while_running(parent)
        remote_control.restrict()
        signals.worker_ready.connect(lambda **_: tell_ready(), weak=False)
        signals.task_postrun.connect(_after_task)
        # Otherwise each child's garbage collector would copy the memory that they share.
        gc.freeze()


def _list_while_running(worker: Any) -> None:
    prefix, stack = get_broker().prefix, ExitStack()
    queues = [name.removeprefix(prefix) for name in worker.app.amqp.queues.consume_from]
    offer = Offer(queues, "prefork", worker.concurrency)
    presence = Presence(Node.Role.SEKALI_WORKER, str(worker.hostname), lambda: offer)
    signals.worker_ready.connect(lambda **_: stack.enter_context(listed(presence)), weak=False)
    signals.worker_shutdown.connect(lambda **_: stack.close(), weak=False)


def _allow_for_size_at_start(worker: Any) -> None:
    """Otherwise a large project would get a new process for every attempt."""
    if conf.is_given("SEKALI_CHILD_MEMORY"):
        return
    limit = conf.SEKALI_CHILD_MEMORY
    conf.SEKALI_CHILD_MEMORY = max(limit, 2 * psutil.Process().memory_info().rss >> 20)
    if worker.max_memory_per_child == limit << 10:  # Celery's command line has set none
        worker.max_memory_per_child = conf.SEKALI_CHILD_MEMORY << 10


def prepare_attempts(node: str) -> None:
    """For this process or its forks, before Celery's ``worker_process_init``."""
    set_process_name(node)
    # An attempt logs its own line, with more fields.
    for name in ("celery.worker.strategy", "celery.app.trace"):
        logging.getLogger(name).setLevel(logging.WARNING)
    # Celery makes the worker's application the default in each child.
    set_default = current_app.set_default
    signals.worker_process_init.connect(lambda **_: set_default(), weak=False)
    signals.worker_process_init.connect(lambda **_: stored_log.listen(), weak=False)
    signals.worker_process_shutdown.connect(_flush)


def _consume_alias_queues(queues: Queues) -> None:
    """A worker that was given a kind's queue also takes the messages under its former names."""
    prefix = get_broker().prefix
    for kind in registry.kinds():
        if kind.alias_of and prefix + registry.get(kind.alias_of).queue in queues.consume_from:
            queues.select_add(queues[prefix + kind.queue])


def _after_task(sender: Task, state: str, retval: object, **_: object) -> None:
    """Connections are kept, so the next task must not inherit a broken one."""
    if sender.request.is_eager or _is_durable_run(sender):
        return
    if isinstance(retval, BaseException):
        retval.__traceback__ = None  # a cycle that holds billiard's large copy of the frames
    if isinstance(sender, kind_tasks.KindTask):
        return
    prefork.flush_streams()
    if state == "SUCCESS":
        log.info("task_finished", extra={"task": sender.name, "result": retval})
    for connection in connections.all(initialized_only=True):
        close_if_in_transaction(connection)
        connection.close_if_unusable_or_obsolete()


def _is_durable_run(task: Task) -> bool:
    """Its attempt is not over yet, and cleans up by itself."""
    return getattr(task, "is_operation", False) and not isinstance(task, kind_tasks.KindTask)


def _flush(**_: object) -> None:
    """A child runs no ``atexit`` functions."""
    process_counts.send()
    traces.flush()
    logging_setup.stop_listeners()
