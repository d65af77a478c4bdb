"""Subclasses of kombu's transports, with fixes that apply only to Sekali's own connections.

All of Sekali's overrides of kombu are here. Each class says what goes wrong without it, and
``test_stock_celery.py`` shows that plain kombu still has the problem.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from uuid import uuid4

import kombu.connection
from kombu.transport import pyamqp, redis, virtual
from kombu.utils.json import loads
from redis import Redis, RedisError

from operations.broker.messages import SENT_AT
from operations.broker.redis import push_dead_letter
from operations.observability import logs

log = logs.get_logger(__name__)


class Message(virtual.Message):
    """A message that keeps its raw Redis list item, so that a dead letter has the exact bytes."""

    why_rejected = "rejected"

    def __init__(self, payload: Any, channel: Any) -> None:
        self.queue, self.item = channel.popped
        # Give each delivery its own tag. Copies of a message share the sender's tag, so
        # acknowledging one copy would acknowledge the others.
        payload["properties"]["delivery_tag"] = uuid4().hex
        payload["properties"]["delivery_info"] = {
            "exchange": "",
            "routing_key": self.queue,
            **payload["properties"].get("delivery_info", {}),
        }
        super().__init__(payload, channel)


class QoS(redis.QoS):
    """Moves a rejected message to the dead letter queue, where kombu would drop it.

    The message of an operation is held in memory only, as with kombu's ``ack_emulation=False``.
    PostgreSQL recovers it if the worker dies, and no visibility timeout limits its attempt. Any
    other message has no row, so kombu records it as usual.
    """

    def __init__(self, channel: Any) -> None:
        super().__init__(channel)
        self.operations: dict[str, Message] = {}

    def append(self, message: Message, delivery_tag: str) -> None:
        if SENT_AT in message.headers:
            self.operations[delivery_tag] = message
            virtual.QoS.append(self, message, delivery_tag)
        else:
            super().append(message, delivery_tag)

    def ack(self, delivery_tag: str) -> None:
        if self.operations.pop(delivery_tag, None):
            virtual.QoS.ack(self, delivery_tag)
        elif not self.channel.closed:
            super().ack(delivery_tag)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if self.channel.closed:  # closing the channel has already requeued the message
            return
        message = self.get(delivery_tag)
        client = self.channel.commands
        if not requeue:
            push_dead_letter(client, message.queue, message.item, message.why_rejected)
        elif delivery_tag in self.operations:
            client.rpush(message.queue, message.item)
        else:
            super().reject(delivery_tag, requeue=True)
        self.ack(delivery_tag)

    def restore_unacked(self, client: Any = None) -> None:
        while self.operations:
            _, message = self.operations.popitem()
            self.channel.commands.rpush(message.queue, message.item)
        super().restore_unacked(client)


class Channel(redis.Channel):
    """A channel that survives an unreadable list item, and a Redis failure while tasks run."""

    Message: Any = Message
    QoS = QoS
    #: The queue and the list item that were read last.
    popped = ("", b"")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.commands: Redis = self.Client(connection_pool=self.pool)
        self.client.set_response_callback("BRPOP", self._screen)

    def _screen(self, response: Any, **_: object) -> Any:
        """Return a BRPOP response if kombu can read its message.

        Otherwise move the item to the dead letter queue and return None, which kombu takes for an
        empty queue.
        """
        if not response:
            return None
        queue, item = self.popped = response[0].decode(), response[1]
        try:
            Message(loads(item.decode()), self)
        except Exception as error:  # noqa: BLE001  (the bytes may be anything)
            log.error("message_unreadable", extra={"queue": queue, "reason": repr(error)[:500]})
            push_dead_letter(self.commands, queue, item, f"no message: {error!r}")
            return None
        return response

    @contextmanager
    def conn_or_acquire(self, client: Any = None) -> Iterator[Any]:
        # Reuse one client. kombu makes a new one each time, which raises AttributeError after a
        # disconnect.
        yield client or self.commands

    def close(self) -> None:
        # Finish closing even if the server is gone. kombu would stop halfway, and keep polling the
        # channel.
        with suppress(RedisError, OSError):
            super().close()
        if self.connection:
            self.connection.cycle.discard(self)
        with suppress(RedisError, OSError):
            virtual.Channel.close(self)
        for client in (self.commands, self.client):
            client.connection_pool.disconnect()


class SentinelChannel(Channel, redis.SentinelChannel):
    pass


class RedisTransport(redis.Transport):
    Channel = Channel


class SentinelTransport(redis.SentinelTransport):
    Channel = SentinelChannel


class SSLTransport(pyamqp.SSLTransport):
    """Verifies each node of a cluster by its own name. kombu expects the first node's name."""

    def establish_connection(self) -> Any:
        client: Any = self.client
        name = client.hostname
        options = client.ssl if isinstance(client.ssl, dict) else {}
        client.ssl = {**options, "server_hostname": name}
        try:
            return super().establish_connection()
        finally:
            client.hostname = name  # kombu replaces "localhost" with its address


GUARDED = {
    redis.Transport: RedisTransport,
    redis.SentinelTransport: SentinelTransport,
    pyamqp.SSLTransport: SSLTransport,
}


class Connection(kombu.connection.Connection):
    """Selects the guarded transports without changing kombu's global aliases."""

    def get_transport_cls(self) -> Any:
        stock = super().get_transport_cls()
        return GUARDED.get(stock, stock)
