"""The interface of every broker."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any

from locks.cache.breaker import Breaker, breaker_for
from operations.broker.errors import BrokerUnavailable
from operations.broker.messages import Outgoing
from operations.broker.wake_ups import WakeUps
from operations.kinds import registry
from operations.observability import logs, process_counts
from operations.observability.metrics import PUBLISHED
from operations.states.messages import Envelope
from sekali.celery_settings import PREFIX
from sekali.conf import conf

log = logs.get_logger(__name__)


@dataclass(frozen=True)
class DeadMessage:
    """A message in the dead letter queue, unchanged, and why it is there.

    :param id: the same whenever this message is read. Two messages with the same bytes may share
        an id; then ``is_first`` tells them apart
    :param queue: where it was before
    :param why: the reason that the worker or the broker gave
    :param is_first: this message was never read before
    :param expired: it was moved here because its time to live was over
    """

    id: str
    body: bytes
    queue: str
    headers: dict[str, Any] = field(default_factory=dict)
    properties: dict[str, Any] = field(default_factory=dict)
    why: str = ""
    is_first: bool = False
    expired: bool = False


class Broker(ABC):
    """Publishes messages, and inspects queues so that the dispatcher can detect lost messages."""

    #: The prefix of each queue's name on the server. The methods take names without it.
    prefix = PREFIX

    def __init__(self, url: str) -> None:
        self.url = url
        self.wake_ups = WakeUps(self.count_ready)

    def arguments(self, queue: str) -> dict[str, Any]:  # noqa: ARG002
        """Return the arguments with which every process and release must declare this queue."""
        return {}

    def unsupported(self) -> str:
        """Return why this server can't be the broker, or "" if it can or doesn't respond."""
        return ""

    @abstractmethod
    def prepare_consuming(self, queues: list[str]) -> set[str]:
        """Prepare for a worker to consume these queues. Return those that it must skip for now."""

    @property
    def paused(self) -> bool:
        """Whether a publish failed in the last ``SEKALI_PUBLISH_PAUSE`` seconds.

        Meanwhile only the dispatcher publishes.
        """
        return self._breaker.is_open

    @property
    def _breaker(self) -> Breaker:
        return breaker_for(self.url, "publishing", lambda: conf.SEKALI_PUBLISH_PAUSE)

    def try_publish(self, envelope: Envelope) -> bool:
        """Publish one message, unless publishing is paused. A failure pauses publishing.

        :returns: True if the broker has the message. After False, the message may still have
            arrived
        """
        return self.try_publish_all([envelope])

    def try_publish_all(self, envelopes: Sequence[Envelope]) -> bool:
        """:meth:`try_publish` for several messages in one batch."""
        if self.paused:
            return False
        try:
            self.publish(envelopes)
        except BrokerUnavailable as error:
            self._pause(error)
            return False
        return True

    def wake(self, envelopes: Sequence[Envelope]) -> None:
        """Wake workers, by publishing as many of these messages as their queues need.

        A failure pauses publishing, and the dispatcher wakes the workers instead.
        """
        if envelopes and not self.paused:
            try:
                self.publish(self.wake_ups.wanted(envelopes))
            except BrokerUnavailable as error:
                self._pause(error)

    def _pause(self, error: BrokerUnavailable) -> None:
        self._breaker.failed()
        pause = conf.SEKALI_PUBLISH_PAUSE
        details = {"broker": conf.BROKER_URL, "seconds": pause, "reason": str(error)}
        log.warning("publishing_paused", extra=details)

    def publish(self, envelopes: Sequence[Envelope]) -> None:
        """Publish a message for each call, in this order and in one batch.

        A call whose ``kind`` this process does not know is left to a dispatcher that knows it. A
        durable task's call is left to the project's Celery application.

        :raises BrokerUnavailable: all, some or no messages have arrived
        """
        outgoing, counts = [], Counter[tuple[str, ...]]()
        request_id = logs.current("request_id")
        for id, name, sent_at in envelopes:
            if kind := registry.find_pulled(name):
                outgoing.append(Outgoing(kind.queue, str(id), name, sent_at, request_id))
                counts[PUBLISHED.name, name] += 1
            elif registry.find(name) is None:
                log.warning(
                    "message_of_unknown_kind", extra={"operation_id": str(id), "kind": name}
                )
        if outgoing:
            self._send(outgoing)
            process_counts.add(counts)

    @abstractmethod
    def _send(self, messages: list[Outgoing]) -> None:
        """Send the messages to the broker in one batch.

        :raises BrokerUnavailable: all, some or no messages have arrived
        """

    @abstractmethod
    def count_ready(self, queue: str) -> int:
        """Return how many messages wait in a queue, not counting those that workers hold.

        :raises BrokerUnavailable: the broker does not respond
        """

    @abstractmethod
    def fault_of(self, queue: str) -> str:
        """Return a sentence on what is wrong with a queue, or "" if it is usable.

        Change nothing.

        :raises BrokerUnavailable: the broker does not respond
        """

    @abstractmethod
    def dead_messages(self, limit: int) -> AbstractContextManager[Sequence[DeadMessage]]:
        """Return a context that yields up to ``limit`` of the dead letter queue's oldest messages.

        The messages are removed from the queue when the context ends without an exception.
        Otherwise they are read again, by this process or another one.

        :raises BrokerUnavailable: the broker does not respond, when the context begins or ends
        """

    @abstractmethod
    def ping(self) -> None:
        """Raise ``BrokerUnavailable`` unless the broker responds."""
