"""Connections to the project's broker that time out, for the dispatcher and for health checks."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from itertools import product
from typing import Any, NamedTuple

from operations.calling.broker.errors import BrokerUnavailable
from operations.celery.calls import addresses, publishing, refusals
from operations.store.accepting import deployments
from sekali import lazy

#: The default for how many seconds to wait for a response of the broker.
TIMEOUT = 10
#: The URL of the latest failover, by broker address. New connections start there, because each try
#: of a dead host may take seconds.
_last_node: dict[str, str] = {}
#: Seconds for which the dispatcher keeps a connection that it does not use.
KEPT_FOR = 300.0
#: Seconds after which a kept channel is replaced. After a failover, its server may not know yet
#: that another one has taken over.
CHANNEL_AGE = 60.0


class _Kept(NamedTuple):
    producer: Any
    closing: ExitStack
    used_at: float


#: The idle producers, by application and broker. A producer is taken out while it is used, so no
#: two threads share it.
_kept: dict[tuple[Any, str], _Kept] = {}


@contextmanager
def kept_producer(app: Any) -> Iterator[Any]:
    """Yield a producer that is kept between the dispatcher's rounds.

    After any failure the producer is closed, and the next round gets a new one.
    """
    key = app, f"{app.conf.broker_write_url} {app.conf.broker_transport_options}"
    kept = _kept.pop(key, None)
    with kept.closing if kept else ExitStack() as closing:
        producer = kept.producer if kept else closing.enter_context(new_producer(app))
        yield producer
        if not (publishing.breaker_of(app).is_open or publishing.paused_queues(app)):
            own = _Kept(producer, closing.pop_all(), time.monotonic())
            if _kept.setdefault(key, own) is not own:
                own.closing.close()


def close_kept(idle_for: float = 0) -> None:
    for key, kept in list(_kept.items()):
        if time.monotonic() - kept.used_at >= idle_for and (taken := _kept.pop(key, None)):
            taken.closing.close()


def kept_channel(producer: Any, *, renew: bool = False) -> Any:
    """Return a channel to Redis that is kept with the producer, since connecting by TLS is costly.

    After a failover, that channel could still lead to the former server. So it is replaced if its
    server fails or rejects writes, and after ``CHANNEL_AGE``.
    """
    channel, opened_at = vars(producer).pop("sekali_channel", (None, 0))
    if channel and (renew or time.monotonic() - opened_at > CHANNEL_AGE or not _is_usable(channel)):
        with suppress(Exception):  # its server may be gone
            channel.close()
        channel = None
    if channel is None:
        channel, opened_at = producer.connection.channel(), time.monotonic()
    producer.sekali_channel = channel, opened_at
    return channel


def _is_usable(channel: Any) -> bool:
    with suppress(Exception), channel.conn_or_acquire() as client:
        return not (channel.closed or why_no_writes(client))
    return False


def _timeouts(seconds: float) -> dict[str, Any]:
    """Return the timeout options of kombu's transports for Redis, RabbitMQ and SQS."""
    return {
        **dict.fromkeys(("socket_timeout", "socket_connect_timeout"), seconds),
        **dict.fromkeys(("read_timeout", "write_timeout"), seconds),
        "client-config": {
            "connect_timeout": seconds,
            "read_timeout": seconds,
            "retries": {"max_attempts": 0},
        },
    }


@contextmanager
def new_producer(
    app: Any, *, confirms: bool = False, timeout: float = TIMEOUT, insists: bool = False
) -> Iterator[Any]:
    """Yield a producer on a new connection, and close the connection afterwards.

    A new connection declares its queues again. That matters because a broker that has lost messages
    may have lost its queues too.

    :param confirms: wait for RabbitMQ to accept or reject each message
    :param timeout: seconds to wait for a response, unless the project has set its own timeouts
    :param insists: use ``timeout`` even then
    """
    connection, address = app.connection_for_write(), addresses.address_of(app)
    connection.transport_options = _timeouts(timeout) | connection.transport_options
    if insists:
        connection.transport_options |= _timeouts(timeout)
        connection.connect_timeout = min(connection.connect_timeout or timeout, timeout)
    if confirms:
        connection.transport_options["confirm_publish"] = True
    if (node := _last_node.get(address)) in connection.alt:
        connection.switch(node)
    try:
        producer = app.amqp.Producer(connection, auto_declare=False)
        if node := publishing.connect(producer):
            _last_node[address] = node
        yield producer
    finally:
        with suppress(Exception):  # closing may raise an earlier error once more
            connection.release()


class QueueState(NamedTuple):
    #: The number of messages that wait in the queue.
    length: int
    #: Whether the queue delivers the messages of one priority in order.
    is_ordered: bool = False
    #: Maps a message's priority to a rank. The queue delivers messages of a higher rank first.
    precedence: Callable[[int], int] = lambda _: 0
    is_missing: bool = False

    @property
    def is_empty(self) -> bool:
        return not self.length


def state_of(
    app: Any, producer: Any, queue: str, shared_channel: Callable[[Any], Any] | None = None
) -> QueueState:
    """Ask the broker about a queue. A missing or unusable queue counts as empty.

    :param shared_channel: gives a producer's channel for several questions. Only Redis uses it,
        where each new channel opens two connections. RabbitMQ closes a channel after an error
    """
    driver = producer.connection.transport.driver_type
    try:
        shared = driver == "redis" and shared_channel and shared_channel(producer)
        with nullcontext(shared) if shared else producer.connection.channel() as channel:
            # Don't declare passively on Redis, since that ignores ``global_keyprefix``. An ordinary
            # declaration creates nothing there.
            found = channel.queue_declare(queue, passive=driver != "redis")
    except Exception as error:
        if "NOT_FOUND" in str(error) or refusals.is_permanent(error):
            return QueueState(0, is_missing=True)
        raise
    state = QueueState(found.message_count, is_ordered=driver in ("redis", "amqp"))
    if driver == "redis":
        return state._replace(precedence=partial(_precedence_on_redis, channel))
    if driver == "amqp" and (declared := app.amqp.queues.get(queue)):
        of_queue = declared.max_priority or (declared.queue_arguments or {}).get("x-max-priority")
        return state._replace(precedence=lambda priority: min(priority, int(of_queue or 0)))
    return state


def _precedence_on_redis(channel: Any, priority: int) -> int:
    """Rank a priority. Redis rounds it to a few steps, and delivers the lowest number first."""
    return -int(channel.priority(max(priority, 0)))


def last_priority(app: Any, producer: Any, queue: str, priority: int) -> int:
    """Return the priority that puts a message behind all others that this worker could receive."""
    if (driver := producer.connection.transport.driver_type) != "redis":
        return 0 if driver == "amqp" else priority
    # Redis has a list for each priority, and an autoscaler may watch only the first. So the message
    # keeps its priority, unless other messages wait in a list that the worker reads only once this
    # message's list is empty.
    channel = producer.channel
    precedence = partial(_precedence_on_redis, channel)
    own, last = precedence(priority), int(min(channel.priority_steps, key=precedence))
    takes_turns = channel.queue_order_strategy == "round_robin"
    with channel.conn_or_acquire() as client, client.pipeline() as lengths:
        for name, step in product(app.amqp.queues.consume_from, channel.priority_steps):
            other = precedence(step)
            if other < own or (other == own and name != queue and not takes_turns):
                lengths.llen(f"{name}{channel.sep}{step}" if step else name)
        return last if any(lengths.execute()) else priority


def ping_all() -> None:
    """Check that the broker of each application responds.

    :raises BrokerUnavailable: a broker does not respond
    """
    for app in _applications_with_broker():
        with _asking(app):
            pass


def refusing_brokers() -> Iterator[tuple[str, str]]:
    """Yield the address and the error of each Redis broker that rejects writes.

    :raises BrokerUnavailable: a broker does not respond
    """
    for app in _applications_with_broker():
        with _asking(app) as producer:
            if producer.connection.transport.driver_type != "redis":
                continue
            with producer.channel.conn_or_acquire() as client:
                reason = why_no_writes(client)
        if reason:
            yield addresses.address_of(app), reason


def why_no_writes(client: Any) -> str:
    """Return the error with which a Redis server rejects all writes, or an empty string."""
    try:
        publishing.check_writing(client)
    except Exception as error:
        if refusals.refuses_writes(error):
            return refusals.reason(error)
        # Ignore any other error response. The account may be allowed to write only to its queues.
        if not lazy.is_instance(error, "redis.exceptions:ResponseError"):
            raise
    return ""


def _applications_with_broker() -> list[Any]:
    return [app for app in list(deployments.applications) if not app.conf.task_always_eager]


@contextmanager
def _asking(app: Any) -> Iterator[Any]:
    """Yield a producer whose broker has responded, or raise ``BrokerUnavailable``.

    With predefined queues on SQS, one queue is queried, because connecting alone may make no
    request.
    """
    try:
        with new_producer(app) as producer:
            if queues := producer.connection.transport_options.get("predefined_queues"):
                state_of(app, producer, next(iter(queues)))
            yield producer
    except Exception as error:
        reason = f"{addresses.address_of(app)}: {refusals.reason(error)}"
        raise BrokerUnavailable(reason) from error
