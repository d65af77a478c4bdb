"""Sends Celery's event for a call that has ended outside a worker, so that Flower shows it."""

from typing import Any

from operations.celery.calls import refusals
from operations.celery.dispatcher import stored_calls
from operations.celery.tasks import durability
from operations.observability import logs

log = logs.get_logger(__name__)

#: The Celery workers that dispatch in this process.
workers: set[Any] = set()


def send(task: Any, type: str, **fields: Any) -> None:
    """Send an event. Like Celery's own events, it may be lost while the broker is down."""
    app = durability.app_of(task)
    if not (task.send_events and _are_wanted(app)):
        return
    try:
        with stored_calls.Producers() as producers:
            if producer := producers.of(app):
                options = {"enabled": False, "buffer_while_offline": False}
                sender = app.events.Dispatcher(producer.connection, **options)
                # Retry once, because the kept connection may have died since its last use.
                once = {"max_retries": 1, "interval_start": 0}
                sender.publish(type, fields, producer, retry=True, retry_policy=once)
    except Exception as error:  # noqa: BLE001  (each transport has its own)
        log.warning("event_not_sent", extra={"task": task.name, "reason": refusals.reason(error)})


def _are_wanted(app: Any) -> bool:
    """Return whether task events may be switched on.

    The worker in this process is asked too, because ``-E`` and Flower switch events on without
    changing the setting. Outside a worker there is no way to tell, so the result is True. The
    broker drops events that nobody listens to.
    """
    return bool(app.conf.worker_send_task_events) or all(map(_sends_events, list(workers)))


def _sends_events(worker: Any) -> bool:
    sender = worker.consumer.event_dispatcher
    return bool(worker.task_events or (sender and "task" in sender.groups))
