"""RabbitMQ as broker: quorum queues, publisher confirms, a dead letter exchange."""

import hashlib
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

import amqp
from amqp.exceptions import NotFound, PreconditionFailed
from kombu.exceptions import KombuError

from operations.broker import transport
from operations.broker.errors import BrokerUnavailable
from operations.broker.interface import Broker, DeadMessage
from operations.broker.messages import Outgoing
from operations.broker.queue_names import DEAD_LETTER
from sekali.celery_settings import defaults
from sekali.conf import conf

T = TypeVar("T")

DEAD_LETTER_EXCHANGE = "sekali.dead_letter"


class _Publisher:
    """A channel that waits for confirmations once per batch. kombu waits for each message."""

    def __init__(self, channel: amqp.Channel) -> None:
        self.declared: set[str] = set()
        self.refusal = ""
        self._channel, self._published = channel, 0
        self._unconfirmed: set[int] = set()
        channel.confirm_select()
        channel.events["basic_ack"].add(self._confirm)
        channel.events["basic_nack"].update((self._confirm, self._refuse))
        channel.events["basic_return"].add(self._refuse)

    def publish(self, message: Outgoing, queue: str) -> None:
        self._published += 1
        self._unconfirmed.add(self._published)
        content = amqp.Message(
            message.body,
            content_type="application/json",
            content_encoding="utf-8",
            application_headers=message.headers,
            delivery_mode=2,
        )
        self._channel.basic_publish(content, routing_key=queue, mandatory=True)

    def wait(self) -> None:
        while self._unconfirmed:
            self._channel.connection.drain_events(timeout=conf.SEKALI_PUBLISH_TIMEOUT)
        if self.refusal:
            raise BrokerUnavailable(self.refusal)

    def _confirm(self, tag: int, multiple: bool) -> None:
        self._unconfirmed -= {n for n in self._unconfirmed if n <= tag} if multiple else {tag}

    def _refuse(self, *_: object) -> None:
        self.refusal = "The broker refused a message, or has no queue for it."


class _Connection(transport.Connection):
    publisher: _Publisher | None = None


class RabbitBroker(Broker):
    """Uses a pool of kombu connections. The URL may name several nodes, separated by ``;``."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        timeout = conf.SEKALI_PUBLISH_TIMEOUT
        self._pool = _Connection(
            url,
            connect_timeout=min(timeout, 2),
            ssl=defaults(conf)["broker_use_ssl"],
            transport_options={"read_timeout": timeout, "write_timeout": timeout},
        ).Pool(limit=32)

    def arguments(self, queue: str) -> dict[str, Any]:
        if queue == DEAD_LETTER:
            # Set a huge delivery limit, so that the dead letter queue keeps its messages. By
            # default, RabbitMQ 4 drops a message after 20 deliveries.
            return {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000}
        return {
            "x-queue-type": "quorum",
            "x-delivery-limit": conf.SEKALI_DELIVERY_LIMIT,
            "x-dead-letter-exchange": DEAD_LETTER_EXCHANGE,
            "x-dead-letter-routing-key": self.prefix + DEAD_LETTER,
            # With this strategy, a rejected message stays until the dead letter queue has it.
            "x-dead-letter-strategy": "at-least-once",
            "x-overflow": "reject-publish",
        }

    def declare(self, channel: amqp.Channel, queue: str) -> None:
        """Declare a queue as workers do. Raises PreconditionFailed if it has other arguments."""
        name, lasting = self.prefix + queue, {"durable": True, "auto_delete": False}
        channel.queue_declare(name, arguments=self.arguments(queue), **lasting)
        if queue == DEAD_LETTER:
            channel.exchange_declare(DEAD_LETTER_EXCHANGE, "direct", **lasting)
            channel.queue_bind(name, DEAD_LETTER_EXCHANGE, routing_key=name)

    def prepare_consuming(self, queues: list[str]) -> set[str]:  # noqa: ARG002
        # Declare the dead letter queue, since Celery declares only the queues that it consumes.
        self._ask(lambda channel: self.declare(channel, DEAD_LETTER))
        return set()

    def _send(self, messages: list[Outgoing]) -> None:
        def send(connection: _Connection) -> None:
            publisher = connection.publisher or _Publisher(connection.channel())
            connection.publisher = publisher
            for queue in {message.queue for message in messages} - publisher.declared:
                try:
                    self.declare(connection.default_channel, queue)
                    publisher.declared.add(queue)
                except amqp.ChannelError as error:
                    # Report the error later, so that the other queues still get their messages.
                    publisher.refusal = str(error)
            for message in messages:
                if message.queue in publisher.declared:
                    publisher.publish(message, self.prefix + message.queue)
            publisher.wait()

        self._run(send)

    def count_ready(self, queue: str) -> int:
        found = self._ask(lambda channel: channel.queue_declare(self.prefix + queue, passive=True))
        return int(found.message_count) if found else 0

    def fault_of(self, queue: str) -> str:
        def compare(channel: amqp.Channel) -> str:
            channel.queue_declare(self.prefix + queue, passive=True)
            try:
                self.declare(channel, queue)
            except PreconditionFailed as error:
                return f"It was declared with other arguments: {error.reply_text}"
            return ""

        fault = self._ask(compare)
        return "It does not exist." if fault is None else fault

    @contextmanager
    def dead_messages(self, limit: int) -> Iterator[Sequence[DeadMessage]]:
        name = self.prefix + DEAD_LETTER
        # Declare the queue and its exchange each time. Rejected messages can't reach the queue
        # while the exchange is missing.
        self._ask(lambda channel: self.declare(channel, DEAD_LETTER))
        # An exception closes the connection, and RabbitMQ puts the messages back.
        with _errors_translated(), self._connection() as connection:
            channel = connection.default_channel
            found: list[amqp.Message] = []
            with _deep_recursion_allowed():
                while len(found) < limit and (message := channel.basic_get(name)):
                    found.append(message)
            yield [_dead_message(message) for message in found]
            if found:
                channel.basic_ack(found[-1].delivery_tag, multiple=True)
                # Wait until RabbitMQ has handled the acknowledgement, which has no reply, by
                # sending a request that has one.
                channel.queue_declare(name, passive=True)

    def ping(self) -> None:
        self._ask(lambda channel: channel.flow(True))

    def _ask(self, question: Callable[[amqp.Channel], T]) -> T | None:
        """Call ``question`` with a channel. Return None if its queue or exchange doesn't exist."""

        def ask(connection: _Connection) -> T | None:
            try:
                return question(connection.default_channel)
            except NotFound:
                return None

        return self._run(ask)

    def _run(self, use: Callable[[_Connection], T]) -> T:
        """Call ``use`` with a pooled connection, and return its result.

        An idle connection may have died, so an error is followed by one more try for each node.
        """
        with _errors_translated():
            for _ in self.url.split(";"):
                try:
                    with self._connection() as connection:
                        return use(connection)
                except TimeoutError:
                    raise  # don't retry, or the caller would wait for several timeouts
                except (amqp.AMQPError, OSError, AttributeError):
                    continue
            with self._connection() as connection:
                return use(connection)

    @contextmanager
    def _connection(self) -> Iterator[_Connection]:
        with self._pool.acquire(block=True, timeout=conf.SEKALI_PUBLISH_TIMEOUT) as connection:
            try:
                connection.ensure_connection(max_retries=0, reraise_as_library_errors=False)
                yield connection
            except BaseException:
                connection.publisher = None
                # Drop the connection without the closing handshake, which a dead node won't answer.
                connection.collect()
                connection.maybe_switch_next()
                raise


def _dead_message(message: amqp.Message) -> DeadMessage:
    properties = dict(message.properties)
    headers = dict(properties.pop("application_headers", {}))
    # Remove the delivery counters, so that the message gets the same id whenever it is read.
    # RabbitMQ 4.3 adds the second header.
    headers.pop("x-delivery-count", None)
    headers.pop("x-acquired-count", None)
    death: dict[str, Any] = next(iter(headers.get("x-death", ())), {})
    body = message.body if isinstance(message.body, bytes) else str(message.body).encode()
    try:
        about = json.dumps([headers, properties], sort_keys=True, default=str)
    except RecursionError:
        about = "nested too deep"
    reason = str(death.get("reason", ""))
    return DeadMessage(
        id=hashlib.sha256(about.encode() + b"\n" + body).hexdigest(),
        body=body,
        queue=str(death.get("queue", DEAD_LETTER)),
        headers={name: value for name, value in headers.items() if not _is_from_broker(name)},
        properties=properties | {k: v for k, v in headers.items() if _is_from_broker(k)},
        why=f"dead-lettered by the broker: {reason}" if reason else "put there directly",
        is_first=not message.delivery_info.get("redelivered", True),
        expired=reason == "expired",
    )


@contextmanager
def _deep_recursion_allowed() -> Iterator[None]:
    """Raise the recursion limit in the block, so that py-amqp can read deeply nested headers.

    Headers may be nested as deep as fits into an AMQP frame. A message that cannot be read would
    keep all later messages from being recorded.
    """
    usual = sys.getrecursionlimit()
    sys.setrecursionlimit(200_000)
    try:
        yield
    finally:
        sys.setrecursionlimit(usual)


def _is_from_broker(header: str) -> bool:
    return header.startswith(("x-death", "x-first-death-", "x-last-death-"))


@contextmanager
def _errors_translated() -> Iterator[None]:
    try:
        yield
    except (amqp.AMQPError, KombuError, OSError, AttributeError) as error:
        # py-amqp may raise AttributeError when a connection is lost.
        raise BrokerUnavailable(f"{type(error).__name__}: {error}") from error
