"""Sekali's own broker for ``memory://``."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

from operations.broker.interface import Broker, DeadMessage
from operations.broker.messages import Outgoing


class MemoryBroker(Broker):
    """Drops every message. The operations stay in PostgreSQL, where ``drain()`` finds them."""

    def unsupported(self) -> str:
        return (
            "No message can reach this worker through memory://, which is only for tests. "
            "Point SEKALI_REDIS_URL or SEKALI_BROKER_URL at a server."
        )

    def prepare_consuming(self, queues: list[str]) -> set[str]:
        return set(queues)

    def _send(self, messages: list[Outgoing]) -> None:
        """Discard the messages, since no worker reads a ``memory://`` broker."""

    def count_ready(self, queue: str) -> int:  # noqa: ARG002
        return 0

    def fault_of(self, queue: str) -> str:  # noqa: ARG002
        return ""

    def dead_messages(self, limit: int) -> AbstractContextManager[Sequence[DeadMessage]]:  # noqa: ARG002
        return nullcontext([])

    def ping(self) -> None:
        """Do nothing, since a ``memory://`` broker has no server that could be down."""
