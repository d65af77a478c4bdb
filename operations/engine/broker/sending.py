"""Publishes wake-ups through kombu, to the broker of a Celery application.

Only workers declare the queues. A wake-up for a missing queue is dropped, and the dispatcher sends
another once a worker reads that queue.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from operations.calling.broker.errors import BrokerUnavailable
from operations.celery.calls import addresses
from operations.engine.broker.interface import Broker
from operations.engine.broker.messages import BODY, Outgoing, queue_name
from sekali.conf import conf
lazy from operations.celery.calls import connections, publishing
lazy from operations.engine.broker import celery_settings, own_application

#: The brokers on which a new queue costs nothing, and needs no entry in the project's settings.
_SCHEMES = ("redis", "sentinel", "amqp")


def carries_wake_ups(app: Any) -> bool:
    """Return whether operations use the broker of this application of the project."""
    if app.conf.task_always_eager or not addresses.address_of(app).startswith(_SCHEMES):
        return False
    if not conf.is_given("BROKER_URL"):
        return True
    own_url = celery_settings.of_broker(conf)["broker_url"]
    return addresses.nodes_of(own_url.split(";")) == addresses.nodes_of(addresses.urls_of(app))


class CeleryBroker(Broker):
    """The broker of one of the project's applications or, without one, of Sekali's own."""

    def __init__(self, app: Any = None) -> None:
        self.app = app or own_application.get()
        super().__init__(addresses.address_of(self.app))
        #: On Redis, wake-ups without the tasks' default priority would overtake all those tasks.
        self._priority = self.app.conf.task_default_priority or 0
        self._idle: list[tuple[Any, ExitStack]] = []

    def _send(self, messages: Sequence[Outgoing]) -> None:
        self._use(partial(_publish, messages, self._priority))

    def count_ready(self, queue: str) -> int:
        def count(producer: Any) -> int:
            name, channel = queue_name(queue), producer.channel
            is_redis = producer.connection.transport.driver_type == "redis"
            # Without a priority, one list holds all wake-ups. kombu would count four lists.
            if is_redis and not channel.priority(self._priority):
                with suppress(channel.ResponseError), channel.conn_or_acquire() as client:
                    return int(client.llen(name))
            return connections.state_of(self.app, producer, name, _own_channel).length

        return self._use(count)

    def ping(self) -> None:
        self._use(_ping)

    def _use[T](self, function: Callable[[Any], T]) -> T:
        """Call the function with a producer that no other thread uses meanwhile.

        The broker may have closed a kept connection, so its error is followed by one more try.
        """
        try:
            try:
                kept = self._idle.pop()
            except IndexError:
                return self._call(function, *self._connect())
            try:
                return self._call(function, *kept)
            except Exception as error:
                if _has_timed_out(error):
                    raise
            return self._call(function, *self._connect())
        except Exception as error:  # each transport has its own
            raise BrokerUnavailable(f"{type(error).__name__}: {error}") from error

    def _connect(self) -> tuple[Any, ExitStack]:
        closing, timeout = ExitStack(), conf.SEKALI_PUBLISH_TIMEOUT
        producer = closing.enter_context(
            connections.new_producer(self.app, timeout=timeout, insists=True)
        )
        return producer, closing

    def _call[T](self, function: Callable[[Any], T], producer: Any, closing: ExitStack) -> T:
        try:
            publishing.keep_client(producer.channel)
            result = function(producer)
        except BaseException:
            # Drop the connection without the closing handshake, which a dead server won't answer.
            with closing:
                producer.connection.collect()
            raise
        self._idle.append((producer, closing))
        return result


def _publish(messages: Sequence[Outgoing], priority: int, producer: Any) -> None:
    for message in messages:
        producer.publish(
            BODY,
            exchange="",
            routing_key=queue_name(message.queue),
            headers=message.headers,
            priority=priority,
            content_type="application/json",
            content_encoding="utf-8",
        )


def _own_channel(producer: Any) -> Any:
    return producer.channel


def _ping(producer: Any) -> None:
    if producer.connection.transport.driver_type == "redis":
        with producer.channel.conn_or_acquire() as client:
            client.ping()
    else:
        producer.connection.channel().close()


def _has_timed_out(error: Exception) -> bool:
    """Recognize the timeouts of sockets and of redis-py, whose class is no built-in one."""
    return isinstance(error, TimeoutError) or type(error).__name__ == "TimeoutError"
