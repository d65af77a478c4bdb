"""New connections to the project's broker, for those who must not hang with it."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from operations.broker import BrokerUnavailable
from operations.celery.calls import addresses, publishing, refusals
from operations.states import deployments

#: Seconds for which a broker may be silent.
TIMEOUT = 10
#: The options of kombu's transports for Redis, RabbitMQ and SQS.
_TIMEOUTS = {
    **dict.fromkeys(("socket_timeout", "socket_connect_timeout"), TIMEOUT),
    **dict.fromkeys(("read_timeout", "write_timeout"), TIMEOUT),
    "client-config": {
        "connect_timeout": TIMEOUT,
        "read_timeout": TIMEOUT,
        "retries": {"max_attempts": 0},
    },
}
#: By address, the node that has responded last. Each try of a dead host may take seconds.
_last_node: dict[str, str] = {}


@contextmanager
def new_producer(app: Any, *, confirms: bool = False) -> Iterator[Any]:
    """A broker that has lost messages may have lost its queues. A connection declares them once.

    :param confirms: wait for RabbitMQ to take or refuse each message
    """
    connection, address = app.connection_for_write(), addresses.address_of(app)
    connection.transport_options = _TIMEOUTS | connection.transport_options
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
        with suppress(Exception):  # it may report once more what has gone wrong
            connection.release()


class QueueState(NamedTuple):
    is_empty: bool
    #: It delivers the messages of one priority in order.
    is_ordered: bool = False
    #: It has consumers, or its broker does not tell.
    may_be_read: bool = False


def state_of(producer: Any, queue: str) -> QueueState:
    """A queue that does not exist, or can never be used, is empty."""
    driver = producer.connection.transport.driver_type
    try:
        with producer.connection.channel() as channel:
            # On Redis, declaring creates nothing, and the passive way ignores ``global_keyprefix``.
            found = channel.queue_declare(queue, passive=driver != "redis")
    except Exception as error:
        if "NOT_FOUND" in str(error) or refusals.is_permanent(error):
            return QueueState(is_empty=True)
        raise
    return QueueState(
        is_empty=not found.message_count,
        is_ordered=driver in ("redis", "amqp"),
        may_be_read=driver != "amqp" or found.consumer_count > 0,
    )


def ping_all() -> None:
    """Ask the broker of each application. On SQS, connecting alone may make no request.

    :raises BrokerUnavailable: one does not respond
    """
    for app in list(deployments.applications):
        if app.conf.task_always_eager:
            continue
        try:
            with new_producer(app) as producer:
                if queues := producer.connection.transport_options.get("predefined_queues"):
                    state_of(producer, next(iter(queues)))
        except Exception as error:
            reason = f"{addresses.address_of(app)}: {refusals.reason(error)}"
            raise BrokerUnavailable(reason) from error
