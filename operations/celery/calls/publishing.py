"""Publishes a stored call to the project's broker, with a *ticket*: a header that names its row."""

import json
import re
import time
import uuid
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Any
from weakref import WeakKeyDictionary

from celery.utils.quorum_queues import detect_quorum_queues
from kombu.exceptions import OperationalError
from kombu.utils.url import url_to_parts

from locks.cache.breaker import Breaker, breaker_for
from operations.celery.calls import addresses, plain_workers, refusals
from operations.celery.calls.message import OWN, Message
from operations.observability import logs, process_counts
from operations.observability.metrics import PUBLISHED
from sekali import lazy
from sekali.conf import conf

log = logs.get_logger(__name__)

#: A retry policy without pauses. The retries only replace a connection that has died since its last
#: use.
_AT_ONCE = {"interval_start": 0, "interval_step": 0, "interval_max": 0}
#: The exchange to which Celery sends a delayed message if it uses quorum queues, and the pattern
#: for the delay at the start of that message's routing key.
_DELAYED, _DELAY = "celery_delayed_27", re.compile(r"^(?:[01]\.){28}")
_LONGEST_DELAY = 2**28 - 1
#: The key under which Sekali's message header stores ``Ticket.route``, the queue and priority.
_ROUTE_KEY = "line"
#: The Redis key with which :func:`check_writing` tries a write. The key is never stored.
_PROBE = "sekali-probe"

#: A worker reads each ticket several times.
_uuid = lru_cache(maxsize=4)(uuid.UUID)
_paused_until: WeakKeyDictionary[Any, dict[str, float]] = WeakKeyDictionary()


@dataclass(frozen=True)
class Ticket:
    """The message header that names a call's row, and says when and where the call was sent."""

    id: uuid.UUID
    #: The ``sent_at`` of the call's row as a timestamp, and the row's ``epoch`` (the number of its
    #: latest claim) at that time.
    sent: float
    epoch: int
    #: The message's queue and priority, from :func:`route_of`.
    route: str
    #: Another message for the same attempt may exist.
    is_resent: bool = False
    is_replay: bool = False
    #: The row's ``kind``. A caller leaves it empty if the task has its usual name and the queue is
    #: known.
    kind: str = ""
    #: The name that identifies the worker in the call's row while it runs the call. The worker
    #: fills this in when it receives the message.
    claimed_by: str = ""
    #: The row's deployment. If it is empty, publishing fills in the application's deployment.
    deployment: str = ""
    #: The timestamp at which a worker has put the message back into its queue.
    requeued: str = ""

    @property
    def queue(self) -> str:
        return split_route(self.route)[0]

    @property
    def priority(self) -> int:
        return split_route(self.route)[1] or 0

    def may_be_repeated(self, received: Any) -> bool:
        """Return whether a worker may have had this message, or another for the same attempt."""
        return self.is_resent or is_redelivered(received)

    def header(self) -> dict[str, Any]:
        """Return the header, without the empty values that :meth:`read` fills in."""
        header = {name: value for name, value in vars(self).items() if value}
        header[_ROUTE_KEY] = header.pop("route", "")
        return header | {"id": str(self.id), "sent": repr(self.sent), "epoch": self.epoch}

    @classmethod
    def read(cls, headers: Any) -> Ticket | None:
        """Return the ticket in these headers, or None if they have no valid ticket."""
        if not (header := (headers or {}).get(OWN)):
            return None
        with suppress(KeyError, TypeError, ValueError, AttributeError):
            known = {name: header[name] for name in header.keys() & cls.__annotations__}
            known["route"] = header[_ROUTE_KEY]
            known["id"], known["sent"] = _uuid(header["id"]), float(header["sent"])
            return cls(**known)
        return None


def is_redelivered(received: Any) -> bool:
    """Return whether the broker says that it has delivered this message before."""
    return bool((received.delivery_info or {}).get("redelivered"))


@dataclass(frozen=True)
class Unconfirmed:
    """The message header of a call whose row may not exist. The worker stores the call first."""

    id: uuid.UUID
    #: The worker stores the call under this idempotency key, unless another call has it.
    key: str | None = None
    #: What the row needs and the message lacks, such as the call's tenant.
    values: dict[str, Any] = field(default_factory=dict)
    #: The sender has sent a plain message, to which a worker has added this header.
    is_plain: bool = False
    #: The sender's deployment. It is empty for a plain message, which any deployment may store.
    deployment: str = ""

    def header(self) -> dict[str, Any]:
        values = json.dumps(self.values, default=str)
        header = {"unconfirmed": str(self.id), "key": self.key, "is_plain": self.is_plain}
        header["deployment"] = self.deployment
        return {name: value for name, value in header.items() if value} | {"values": values}

    @classmethod
    def read(cls, headers: Any) -> Unconfirmed | None:
        with suppress(KeyError, TypeError, ValueError, AttributeError):
            header = headers[OWN]
            id, values = uuid.UUID(header["unconfirmed"]), json.loads(header.get("values", "{}"))
            is_plain, deployment = bool(header.get("is_plain")), str(header.get("deployment", ""))
            return cls(id, header.get("key"), dict(values), is_plain, deployment)
        return None


def route_of(queue: str, priority: Any) -> str:
    """Return the *route* for a queue and a priority, such as ``"celery 0"``.

    Messages with the same route are delivered in order.
    """
    return f"{queue} {priority or 0}"


def split_route(route: str) -> tuple[str, int | None]:
    """Return the queue and the priority of a route. The priority is None for a probe message."""
    queue, _, priority = route.rpartition(" ")
    return queue, int(priority) if priority.isdigit() else None


def breaker_of(app: Any) -> Breaker:
    """Return the broker's circuit breaker. While it is open, only the dispatcher publishes."""
    return breaker_for(f"celery:{addresses.url_of(app)}")


def paused_queues(app: Any) -> list[str]:
    """Return the queues that have just rejected a message, although their broker is up."""
    pauses = _paused_until.get(app, {}).copy()
    return [queue for queue, until in pauses.items() if time.monotonic() < until]


def note_failure(app: Any, queue: str, error: BaseException) -> None:
    """Pause publishing after an error.

    An outage pauses the whole broker, and a queue's error pauses that queue. A message that the
    broker will never accept pauses nothing.
    """
    if refusals.is_outage(error):
        breaker_of(app).failed()
        return
    breaker_of(app).succeeded()
    if not refusals.is_permanent(error):
        _paused_until.setdefault(app, {})[queue] = time.monotonic() + conf.SEKALI_PUBLISH_PAUSE


def publish(app: Any, producer: Any, message: Message, ticket: Ticket) -> None:
    """Publish a call that is due, without its delay and with the rest of its time to live."""
    headers = message.headers | {OWN: ticket.header()}
    options: dict[str, Any] = {}
    headers[OWN]["deployment"] = ticket.deployment or addresses.deployment_of(app)
    now = datetime.now(UTC)
    if (eta := message.time("eta", app)) and eta > now:
        headers["eta"] = None  # an operator has ended the delay
    if expires := message.time("expires", app):
        if ticket.is_replay:
            headers["expires"] = expires = None
        # Set a time to live only if a second is left. RabbitMQ would drop a message with less, and
        # no worker would report that the call has expired.
        elif (left := (expires - now).total_seconds()) >= 1:
            options["expiration"] = left
    plain_workers.hold(headers, now, expires, producer.connection.transport_options)
    send_message(app, producer, message, headers=headers, **options)


def count(kind: str) -> None:
    """Count a published call for the metrics. Don't call this for a message that is requeued."""
    process_counts.add({(PUBLISHED.name, kind): 1})


def send_for_later(app: Any, producer: Any, message: Message, eta: datetime) -> None:
    """Publish a message without a ticket that is to run at ``eta``, as plain Celery does.

    With quorum queues, the broker must hold the message until then. If a worker held it, it would
    take the place of a call that is due.
    """
    options: dict[str, Any] = {"headers": message.headers | {"eta": eta.isoformat()}}
    if message.options.get("exchange") != _DELAYED:
        options |= _delayed_route(app, producer, message.queue)
    seconds = int((eta - datetime.now(UTC)).total_seconds())
    send_message(app, producer, message, delay=max(0, min(seconds, _LONGEST_DELAY)), **options)


def _delayed_route(app: Any, producer: Any, name: str) -> dict[str, str]:
    """Return the options that let the broker delay a message to this queue, if Celery would."""
    queue = app.amqp.queues.get(name)
    has_quorum_queues, _ = detect_quorum_queues(app, producer.connection.transport.driver_type)
    if not has_quorum_queues or queue is None or queue.exchange.type == "direct":
        return {}
    return {"exchange": _DELAYED, "routing_key": queue.routing_key}


def send_message(
    app: Any, producer: Any, message: Message, *, delay: int = 0, **options: Any
) -> None:
    """Publish a message. The options replace the message's own.

    :param delay: the seconds that replace Celery's delay, if its route has one
    """
    options = message.options | {"headers": message.headers, "declare": message.declare} | options
    if options.get("exchange") == _DELAYED:
        options["routing_key"] = ".".join(
            [*f"{delay:028b}", _DELAY.sub("", options["routing_key"])]
        )
    if not message.declare and message.queue in app.amqp.queues:
        options["declare"] = [app.amqp.queues[message.queue]]
    options |= {"content_type": message.content_type, "content_encoding": message.encoding}
    send(producer, message.body, **options)


def send(producer: Any, body: Any, **options: Any) -> None:
    """Publish a message, and fail at once if the broker is down."""
    connect(producer)
    connection = producer.connection
    if connection.transport.driver_type == "redis":
        _spare_redis(producer, options)
    options["retry"] = True
    options["retry_policy"] = _AT_ONCE | {"max_retries": len(_nodes(connection)) or 1}
    producer.publish(body, **options)


def _spare_redis(producer: Any, options: dict[str, Any]) -> None:
    """Skip work that kombu repeats for each message to Redis, which is a third of all its work.

    kombu builds a new client each time, and copies a queue only to find it already declared.
    Skipping the declaration is safe even after a reconnect, because Redis needs none for a message
    that goes straight to its queue.
    """
    keep_client(producer.channel)
    declared = producer.connection.declared_entities
    if options.get("exchange") == "":
        options["declare"] = [
            each for each in options.get("declare") or () if hash(each) not in declared
        ]


def keep_client(channel: Any) -> None:
    """Make a channel to Redis reuse its client. Any other channel stays as it is."""
    if type(channel).__module__ == "kombu.transport.redis":
        vars(channel).setdefault("conn_or_acquire", partial(_kept_client, channel))


def _kept_client(channel: Any, client: Any = None) -> AbstractContextManager[Any]:
    kept = vars(channel).get("sekali_client")
    if kept is None or kept.connection_pool is not channel.pool:
        with type(channel).conn_or_acquire(channel) as kept:
            channel.sekali_client = kept
    return nullcontext(client or kept)


def connect(producer: Any) -> str | None:
    """Connect the producer, trying each node of the broker once. Raise if none responds.

    :returns: the URL of the new node after a failover, and otherwise None
    """
    connection, node = producer.connection, None
    if connection.connected:
        return None
    # Fail over by hand, because kombu's strategy "shuffle" may try one node again and again.
    others = [url for url in _nodes(connection) if not _is_at(connection, url)]
    while True:
        try:
            connection.ensure_connection(max_retries=0)
            break
        except OperationalError:
            if not others:
                raise
            connection.switch(node := others.pop(0))
    if _nodes(connection):
        producer.revive(connection)  # the producer's old channel may belong to another node
    return node


def _nodes(connection: Any) -> list[str]:
    """Return the URLs to fail over between.

    Redis Sentinel needs none, since its client tries all.
    """
    if len(connection.alt) < 2 or "sentinel" in str(connection.transport_cls).lower():
        return []
    return list(dict.fromkeys(connection.alt))


def _is_at(connection: Any, url: str) -> bool:
    node = url_to_parts(url)
    return node.hostname == connection.hostname and node.port in (None, connection.port)


def check_backend(backend: Any, *, for_writing: bool = False) -> None:
    """Raise at once if the result backend is Redis, and is down.

    Celery's subscription to a result would keep trying for 20 seconds.

    :param for_writing: also raise if Redis rejects writes, as a full server does
    """
    if not lazy.is_instance(backend, "celery.backends.redis:RedisBackend"):
        return
    if for_writing:
        check_writing(backend.client, backend.get_key_for_task(_PROBE))
    else:
        backend.client.ping()


def check_writing(client: Any, key: str | bytes = _PROBE) -> None:
    """Raise if a Redis server rejects writes. The key doesn't exist, so this stores nothing."""
    client.set(key, "", xx=True)


def check_broker(app: Any) -> None:
    """Raise if the broker is Redis, and is down. Publishing would keep trying for seconds."""
    with app.producer_or_acquire() as producer:
        if producer.connection.transport.driver_type == "redis":
            connect(producer)
            with producer.channel.conn_or_acquire() as client:
                client.ping()


def is_backend_up(task: Any) -> bool:
    try:
        check_backend(task.backend, for_writing=True)
    except Exception as error:  # noqa: BLE001
        log.warning("result_backend_unavailable", extra={"task": task.name, "reason": str(error)})
        return False
    return True


def without_delay(exchange: str, routing_key: str) -> tuple[str | None, str]:
    """Return the exchange and routing key that a message has once the broker's delay is over.

    For a delayed message the exchange is None, which stands for any exchange.
    """
    return (None, _DELAY.sub("", routing_key)) if exchange == _DELAYED else (exchange, routing_key)
