"""The broker for ``memory://``, which spares tests the import of Celery."""

from collections.abc import Sequence

from operations.engine.broker.interface import Broker
from operations.engine.broker.messages import Outgoing


class MemoryBroker(Broker):
    """Drops every message. The operations stay in PostgreSQL, where ``drain()`` finds them."""

    def _send(self, messages: Sequence[Outgoing]) -> None:
        """Discard the messages, since no worker reads a ``memory://`` broker."""

    def count_ready(self, queue: str) -> int:  # noqa: ARG002
        return 0

    def ping(self) -> None:
        """Do nothing, since a ``memory://`` broker has no server that could be down."""
