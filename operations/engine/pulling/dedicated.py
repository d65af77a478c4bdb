"""The worker of ``manage.py sekali_worker``: Celery's worker, for the queues of operations alone.

Unlike ``celery worker``, it leaves the project's logging as it is, and limits its shutdown.
"""

import logging
import os
import threading
from collections.abc import Sequence
from typing import Any

import psutil
from celery import current_app, signals
from celery.app import trace
from celery.utils.nodenames import host_format
from celery.worker import state
from django.conf import settings
from django.core.cache import close_caches
from django.db import connections

from locks.leases.process_identity import set_process_name
from operations.celery import celery_hooks
from operations.celery.calls import addresses
from operations.celery.main import writes
from operations.celery.main.tickets import snapshot
from operations.engine.broker import own_application, selection
from operations.engine.broker.messages import queue_name
from operations.engine.pulling import log_listeners
from operations.engine.pulling.wake_up import WakeUp
from operations.models import Node
from operations.observability import traces
from operations.observability.logs import TextFormatter
from operations.observability.readiness import tell_ready
from operations.store.ending import rescue
from sekali import fork_gate
from sekali.conf import conf
from sekali.reporting import logging_kept

#: Seconds after ``SEKALI_SHUTDOWN_GRACE`` for which a worker tries to hand back its calls.
RECOVERY_PATIENCE = 3.0


def set_up_logging(level: str | None) -> None:
    """Set the root logger's level to ``level``, or else the project's level, or else INFO."""
    handler, root = logging.StreamHandler(), logging.root
    handler.setFormatter(TextFormatter())
    logging.basicConfig(handlers=[handler])  # does nothing if the root logger has handlers
    config: dict[str, Any] = settings.LOGGING or {}
    loggers = config.get("loggers", {})
    is_configured = root.level != logging.WARNING or any(
        "level" in (each or {}) for each in (config.get("root"), *map(loggers.get, ("", "root")))
    )
    if level or not is_configured:
        root.setLevel(level or logging.INFO)
    trace.logger.setLevel(logging.WARNING)
    # Celery leaves logging alone if this signal has a receiver.
    signals.setup_logging.connect(lambda **_: None, weak=False)
    log_listeners.restart_in_forks()


def run(queues: Sequence[str], *, hostname: str, on_threads: bool, **options: Any) -> int:
    """Run a worker until it stops, and return its exit code.

    :param options: are passed to Celery's ``Worker``
    """
    app = selection.application() or own_application.get()
    celery_hooks.require(celery_hooks.CELERY_WORKER)
    selection.worker_application = app
    set_process_name(hostname := host_format(hostname))
    # Skip Django's other system checks. Celery's fixup would load all URLs for them.
    os.environ["CELERY_SKIP_CHECKS"] = "1"
    with logging_kept("celery", "kombu"):
        app.loader.init_worker()
    if hasattr(app, "is_of_sekali"):
        _keep_apart_from_project(app)
    # A wake-up that waits in a busy worker could run in another one. Only Redis has this option.
    is_redis = not addresses.address_of(app).startswith("amqp")
    app.conf.worker_disable_prefetch = is_redis and not on_threads
    worker = app.Worker(
        hostname=hostname,
        queues=[queue_name(name) for name in queues],
        pool_cls="threads" if on_threads else "prefork",
        prefetch_multiplier=1,
        max_memory_per_child=_child_memory() << 10,
        task_events=conf.WORKER_EVENTS or None,
        statedb="",  # that file belongs to the project's ``celery worker``
        without_mingle=True,
        without_gossip=True,
        sekali_role=Node.Role.SEKALI_WORKER,
        **options,
    )
    was_asked_to_stop = _limit_shutdown(worker)
    signals.worker_ready.connect(lambda **_: tell_ready(), weak=False)
    signals.worker_process_shutdown.connect(_flush)
    connections.close_all()
    close_caches()
    worker.start()
    # Celery counts Ctrl-C as a failure.
    return 0 if was_asked_to_stop.is_set() else int(worker.exitcode or 0)


def _keep_apart_from_project(app: Any) -> None:
    # Celery adds its built-in tasks and every ``shared_task`` to every application.
    app.tasks.clear()
    # Celery makes the worker's application the default one in each child.
    set_default = current_app.set_default
    signals.worker_process_init.connect(lambda **_: set_default(), weak=False)


def _child_memory() -> int:
    """Return ``SEKALI_CHILD_MEMORY``, whose default is at least twice this process's size.

    Otherwise a large project would get a new process for every turn.
    """
    if conf.is_given("SEKALI_CHILD_MEMORY"):
        return int(conf.SEKALI_CHILD_MEMORY)
    return int(max(conf.SEKALI_CHILD_MEMORY, 2 * psutil.Process().memory_info().rss >> 20))


def _limit_shutdown(worker: Any) -> threading.Event:
    """Interrupt the attempts that outlast ``SEKALI_SHUTDOWN_GRACE``, as a cold shutdown does.

    The worker waits for a call that may not run again.

    :returns: an event that is set when a signal has begun the shutdown
    """
    has_begun = threading.Event()

    def begin(**_: object) -> None:
        if not has_begun.is_set():
            has_begun.set()
            fork_gate.Thread(target=interrupt_later, name="shutdown", daemon=True).start()

    def interrupt_later() -> None:
        fork_gate.sleep(conf.SEKALI_SHUTDOWN_GRACE)
        while _interrupt_turns(worker):
            fork_gate.sleep(1)
        fork_gate.sleep(RECOVERY_PATIENCE)
        os._exit(0)  # the worker is still waiting for a server

    signals.worker_shutting_down.connect(begin, weak=False)
    return has_begun


def _interrupt_turns(worker: Any) -> bool:
    """Interrupt each turn whose call may run again, and return whether any other is left."""
    requests = snapshot(state.active_requests)
    final = [request for request in requests if _must_finish(request)]
    for request in requests:
        if request not in final:
            request.cancel(worker.pool)
    return bool(final)


def _must_finish(request: Any) -> bool:
    def is_final() -> bool:
        names = request.process, request.process + rescue.SHARED
        return any(map(rescue.runs_final_call, names))

    if not isinstance(request, WakeUp) or request.task.kind.reruns_lost:
        return False
    # If the database fails, the answer is unknown, so the turn is spared.
    return writes.if_possible(request.task.name, is_final, otherwise=True)


def _flush(**_: object) -> None:
    """Flush traces and logs as a child exits, since it runs no ``atexit`` functions."""
    traces.flush()
    log_listeners.stop()
