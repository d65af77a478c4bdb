"""Replaces Celery's consumer, so that no message and no outage ends or blocks the worker.

Celery acknowledges a message that it cannot read, and so loses it. This consumer rejects the
message, which moves it to the dead letter queue on every broker. Celery also drops a task that is
not registered. Here the task ``DEFER_UNKNOWN_KIND`` runs in its place, since a newer version of the
project may know the operation.
"""

import time
import warnings
from contextlib import suppress
from typing import Any

from celery.events import dispatcher
from celery.exceptions import CPendingDeprecationWarning, InvalidTaskError
from celery.utils.dispatch import Signal
from celery.worker import loops, state
from celery.worker.consumer import consumer as stock

from locks import LeaseUnavailable
from operations.broker import BrokerUnavailable, get_broker
from operations.database import is_outage
from operations.observability import liveness, logs, running_workers
from operations.worker import task_events
from operations.worker.kind_tasks import DEFER_UNKNOWN_KIND, UNKNOWN_TASK
from sekali.conf import conf
from sekali.crashpoints import crash_point

log = logs.get_logger(__name__)

#: Seconds between two tries to connect, at most.
LONGEST_PAUSE = 5
#: Seconds for which task events are collected. Celery would publish nearly each one by itself.
EVENT_INTERVAL = 0.1
#: The worker exits if its event loop fails ``MOST_FAILURES`` times in ``FAILURE_PERIOD`` seconds.
MOST_FAILURES, FAILURE_PERIOD = 5, 300
#: Sent when the worker begins to shut down for that reason.
giving_up = Signal(name="giving_up")


class Consumer(stock.Consumer):
    """Celery's consumer, which survives bad messages and outages."""

    class Blueprint(stock.Consumer.Blueprint):
        # Leave out Celery's steps for Gossip and for delayed delivery. Delays are stored in
        # PostgreSQL, and need no queues.
        default_steps = (
            "celery.worker.consumer:Heart",
            "celery.worker.consumer:Tasks",
            "operations.worker.remote_control:Control",
            "celery.worker.consumer.consumer:Evloop",
        )

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **{**kwargs, "without_mingle": True, "without_gossip": True})
        task_events.events.open()
        self._unusable: set[str] = set()
        self._failed_at: list[float] = []
        self._collects_events = self._has_events = False
        # Silence Celery's warning after a lost connection, which is about the default of a setting
        # that Sekali has set.
        warnings.filterwarnings(
            "ignore", category=CPendingDeprecationWarning, module=stock.__name__
        )

    # --- outages ----------------------------------------------------------------------

    def loop(self, *args: Any) -> None:
        """Run the event loop. An unexpected error in it counts as a lost connection."""
        timers = [
            self.timer.call_repeatedly(liveness.INTERVAL, liveness.show_life),
            self.timer.call_repeatedly(LONGEST_PAUSE, self._resume_repaired_queues),
            # Replace a dead child within half a second. By itself, Celery may take five seconds.
            self.timer.call_repeatedly(0.5, self.pool.maintain_pool),
            self.timer.call_repeatedly(EVENT_INTERVAL, self._publish_events),
        ]
        self._collects_events = True
        try:
            broker = get_broker()
            self._unusable = broker.prepare_consuming(self._queues())
            for queue in self._unusable:
                log.error("queue_unusable", extra={"queue": queue})
                self.task_consumer.cancel_by_queue(broker.prefix + queue)
            with running_workers.announced(self.hostname, self._queues, self._capacity()):
                loops.asynloop(*args)
        except (*self._lost_connection, *self.channel_errors, MemoryError):
            raise
        except Exception as error:
            log.exception("event_loop_failed")
            self._count_failure(error)
            raise ConnectionError(str(error)) from error
        finally:
            for timer in timers:
                timer.cancel()
            self._collects_events = False
            self._publish_events()

    @property
    def _lost_connection(self) -> Any:
        """kombu's connection errors without KeyError, which a bug or a bad message raises too."""
        return tuple(each for each in self.connection_errors if each is not KeyError)

    def _count_failure(self, error: Exception) -> None:
        """Shut down if the loop keeps failing without an outage, since a new process may work."""
        if isinstance(error, BrokerUnavailable | LeaseUnavailable) or is_outage(error):
            return
        try:
            get_broker().ping()  # its clients raise all kinds of errors when they lose a connection
        except BrokerUnavailable:
            return
        now = time.monotonic()
        self._failed_at = [at for at in self._failed_at if now - at < FAILURE_PERIOD] + [now]
        if len(self._failed_at) >= MOST_FAILURES:
            log.error("worker_giving_up", extra={"reason": "Its event loop keeps failing."})
            state.should_stop = 1  # the exit code
            giving_up.send(self)

    def on_send_event_buffered(self) -> None:
        self._has_events = True
        if not self._collects_events:
            self._publish_buffered_events()

    def _publish_events(self) -> None:
        task_events.events.forward(self.event_dispatcher)
        self._publish_buffered_events()

    def _publish_buffered_events(self) -> None:
        if self._has_events:
            self._has_events = False
            super().on_send_event_buffered()

    def _queues(self) -> list[str]:
        queues = self.task_consumer.queues if self.task_consumer else []
        prefix = get_broker().prefix
        return [queue.name.removeprefix(prefix) for queue in queues]

    def _capacity(self) -> running_workers.Capacity:
        """Return how many attempts the worker can make at once, and its database connections.

        A prefork child has one connection for its attempt, and one for heartbeats.
        """
        children = running_workers.Capacity(self.pool.limit, 2 * self.pool.limit)
        return self.app.conf.get(running_workers.THREADS_CAPACITY) or children

    def _resume_repaired_queues(self) -> None:
        broker = get_broker()
        for queue in [queue for queue in self._unusable if not broker.fault_of(queue)]:
            self._unusable.remove(queue)
            self.add_task_queue(broker.prefix + queue)

    def connection_for_write(self, *args: Any, **options: Any) -> Any:
        """Return the connection for events, which does not wait for RabbitMQ to confirm them.

        RabbitMQ's heartbeats would keep such a wait from timing out, and it blocks the worker.
        """
        options["transport_options"] = {"confirm_publish": False}
        return self.ensure_connected(self.app.connection_for_write(*args, **options))

    def ensure_connected(self, conn: Any) -> Any:
        """Connect to the broker, and keep trying until that succeeds or the worker shuts down."""

        def on_error(error: BaseException, interval: float) -> None:
            log.error(
                "broker_unreachable",
                extra={"broker": conn.as_uri(), "reason": str(error), "retry_in": interval},
            )

        def while_waiting() -> None:
            liveness.show_life()
            state.maybe_shutdown()

        while True:
            try:
                connected = conn.ensure_connection(
                    on_error,
                    None,
                    interval_start=0.5,
                    interval_step=0.5,
                    interval_max=LONGEST_PAUSE,
                    callback=while_waiting,
                )
            except (*conn.connection_errors, *conn.channel_errors) as error:
                # RabbitMQ has rejected the password or the virtual host. kombu then neither retries
                # nor fails over, so do both here.
                on_error(error, LONGEST_PAUSE)
                conn.maybe_switch_next()
                for _ in range(LONGEST_PAUSE):
                    while_waiting()
                    time.sleep(1)
            else:
                self.first_connection_attempt = False
                return connected

    # --- messages ---------------------------------------------------------------------

    def create_task_handler(self, *args: Any, **kwargs: Any) -> Any:
        handle = super().create_task_handler(*args, **kwargs)

        def on_message(message: Any) -> None:
            crash_point("message.taken")
            try:
                _check(message)
                handle(message)
            except (*self._lost_connection, MemoryError):
                raise
            except Exception as error:  # noqa: BLE001  (whatever the message contains)
                self.reject_message(message, error)

        return on_message

    def reject_message(self, message: Any, reason: object) -> None:
        """Have the broker move a message to the dead letter queue."""
        if message.acknowledged:
            log.error("message_failed_after_answer", extra={"reason": repr(reason)})
            return
        log.error("message_rejected", extra={"reason": repr(reason)})
        with suppress(AttributeError):  # only the Redis transport can store a reason
            message.why_rejected = repr(reason)
        message.reject_log_error(log, self.connection_errors)

    def on_decode_error(self, message: Any, exc: Exception) -> None:
        self.reject_message(message, exc)

    def on_unknown_task(self, body: Any, message: Any, exc: Exception) -> None:
        """Replace an unknown task by ``DEFER_UNKNOWN_KIND``, so a child looks for its call.

        The message is acknowledged only afterwards.
        """
        name = message.headers.get("task")
        if body is not None or not isinstance(name, str):
            self.reject_message(message, exc)
            return
        log.warning("task_unknown", extra={"task": name})
        message.headers[UNKNOWN_TASK] = name
        message.headers["task"] = DEFER_UNKNOWN_KIND
        super().create_task_handler()(message)


def _check(message: Any) -> None:
    """Raise unless the message has the shape on which Celery's main process relies."""
    if len(message.body or b"") > conf.SEKALI_MESSAGE_LIMIT:
        raise InvalidTaskError("its body is too large")
    match message.headers, message.payload:
        case headers, {"task": str()} if "task" not in headers:
            return  # version 1 of the protocol
        case {"task": str(), "id": str()}, [[*_], dict(), dict() | None]:
            hard, soft = message.headers.get("timelimit") or (None, None)
            if all(isinstance(limit, int | float | None) for limit in (hard, soft)):
                return
    raise InvalidTaskError("it does not follow Celery's task protocol")


class EventDispatcher(dispatcher.EventDispatcher):
    """Celery's event dispatcher, with only one retry for each event.

    Celery retries a heartbeat event without limit, so a frozen broker would block the worker.
    """

    def send(self, type: str, **fields: Any) -> Any:
        return super().send(type, retry_policy={"max_retries": 1, "interval_start": 0}, **fields)
