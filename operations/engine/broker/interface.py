"""The interface of every broker."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

from operations.calling.broker.errors import BrokerUnavailable
from operations.definitions import registry
from operations.engine.broker.messages import Outgoing
from operations.observability import logs
from operations.store.accepting import deployments
from operations.store.waiting.messages import Envelope
from sekali.conf import conf
lazy from locks.cache.breaker import Breaker, breaker_for
lazy from operations.engine.broker.wake_ups import WakeUps
lazy from operations.engine.broker.waker import Waker
lazy from operations.observability import process_counts
lazy from operations.observability.metrics import PUBLISHED

log = logs.get_logger(__name__)


class Broker(ABC):
    """Publishes messages, and inspects queues so that the dispatcher can detect lost messages.

    :param address: names the broker, without credentials
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.wake_ups = WakeUps(self.count_ready)

    @property
    def paused(self) -> bool:
        """Whether a publish failed in the last ``SEKALI_PUBLISH_PAUSE`` seconds.

        Meanwhile only the dispatcher publishes.
        """
        return self._breaker.is_open

    @property
    def _breaker(self) -> Breaker:
        return breaker_for(self.address, "publishing", lambda: conf.SEKALI_PUBLISH_PAUSE)

    def try_publish_all(self, envelopes: Sequence[Envelope]) -> bool:
        """Publish these messages, unless publishing is paused. A failure pauses publishing.

        :returns: True if the broker has the messages. After False, they may still have arrived
        """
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

    def waker(self, guard: Callable[[], AbstractContextManager[None]]) -> Waker:
        """Return what sends a dispatcher's wake-ups through this broker."""
        return Waker(self, guard)

    def _pause(self, error: BrokerUnavailable) -> None:
        self._breaker.failed()
        pause = conf.SEKALI_PUBLISH_PAUSE
        details = {"broker": self.address, "seconds": pause, "reason": str(error)}
        log.warning("publishing_paused", extra=details)

    def publish(self, envelopes: Sequence[Envelope]) -> None:
        """Publish a message for each call, in this order.

        A call whose ``kind`` this process does not know is left to a dispatcher that knows it. A
        durable task's call is left to the project's Celery application.

        :raises BrokerUnavailable: all, some or no messages have arrived
        """
        outgoing, counts = [], Counter[tuple[str, ...]]()
        sender = deployments.name_for(self.address)
        for id, name, sent_at in envelopes:
            if kind := registry.find_pulled(name):
                outgoing.append(Outgoing(kind.queue, str(id), name, sent_at, sender))
                counts[PUBLISHED.name, name] += 1
            elif registry.find(name) is None:
                log.warning(
                    "message_of_unknown_kind", extra={"operation_id": str(id), "kind": name}
                )
        if outgoing:
            self._send(outgoing)
            process_counts.add(counts)

    @abstractmethod
    def _send(self, messages: Sequence[Outgoing]) -> None:
        """Send the messages to the broker.

        :raises BrokerUnavailable: all, some or no messages have arrived
        """

    @abstractmethod
    def count_ready(self, queue: str) -> int:
        """Return how many messages wait in a queue, not counting those that workers hold.

        :raises BrokerUnavailable: the broker does not respond
        """

    @abstractmethod
    def ping(self) -> None:
        """Raise ``BrokerUnavailable`` unless the broker responds."""
