"""Lets short attempts at one kind share a Celery task.

The way through Celery's main process costs as much as a short attempt. So a child that finishes
early takes the next message of its queue itself. It takes one at a time, which keeps the order and
leaves nothing waiting behind a slow handler. Each attempt has its own claim and transaction.
"""

import time
import uuid
import weakref
from collections.abc import Callable
from contextlib import closing

from celery import Task, signals
from celery.worker import state

from operations.attempts import DeliveryOutcome
from operations.broker import get_broker
from operations.broker.redis import RedisBroker
from operations.crashpoints import crash_point
from operations.states import Envelope
from sekali.conf import conf

#: Seconds after which a task takes no further message, so that other queues get their turn.
LONGEST = 0.25
#: Threads also wait for connections, so they get that time for each thread that shares one, but
#: no more than this.
LONGEST_ON_THREADS = 2.0
#: Set by the main process, never by a sender: only it can send the events that Flower wants.
REPORTED = "sekali_reported"

_TASK_SIGNALS = (
    *(signals.task_received, signals.task_prerun, signals.task_postrun),
    *(signals.task_success, signals.task_retry, signals.task_failure),
)


def continue_task(
    task: Task, started: float, attempt: Callable[[uuid.UUID], DeliveryOutcome]
) -> None:
    """Make attempts at the next operations in the queue, while the task is young.

    :param started: when the task began, by the monotonic clock
    """
    broker = get_broker()
    # RabbitMQ cannot hand out a message on the condition that it is of this kind.
    if not isinstance(broker, RedisBroker) or _needs_task_per_attempt(task):
        return
    # The kind may have moved to a queue that this worker does not consume.
    if task.request.delivery_info.get("routing_key") != task.queue:
        return
    if task.threads_per_connection:
        allowed = min(LONGEST * max(task.threads_per_connection, 1), LONGEST_ON_THREADS)
    else:  # Celery's limits count from the task's start. No attempt loses more than 1% of its own.
        allowed = min(LONGEST, task.soft_time_limit / 200, task.time_limit / 200)

    def may_continue() -> bool:
        return state.should_stop is None and time.monotonic() < started + allowed

    with closing(broker.take(task.name)) as messages:
        while may_continue() and (message := next(messages, None)):
            crash_point("batch.taken")
            id = uuid.UUID(message.id)
            task.request.update(message.headers, args=[message.id])
            if time.monotonic() > started + 2 * allowed:  # the broker was slow to respond
                broker.try_publish(Envelope(id, message.kind, message.sent_at))
            elif attempt(id) is DeliveryOutcome.UNKNOWN:
                broker.reject(message, "there is no such operation of this kind")


def _needs_task_per_attempt(task: Task) -> bool:
    """Whether anything watches, counts or may revoke tasks."""
    return bool(
        task.request.get(REPORTED, True)
        or conf.WORKER_REMOTE_CONTROL
        or task.rate_limit
        or task.app.conf.worker_max_tasks_per_child
        or any(_is_foreign(each) for signal in _TASK_SIGNALS for _, each in signal.receivers)
    )


def _is_foreign(receiver: object) -> bool:
    function = receiver() if isinstance(receiver, weakref.ref) else receiver
    module = getattr(function, "__module__", "")
    return module not in {"celery.fixups.django", "operations.worker.startup"}
