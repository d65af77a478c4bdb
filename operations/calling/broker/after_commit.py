"""Publishes the messages of committed calls, and hides the broker's failures from the caller.

The calls are already stored, so the dispatcher makes up for a message that could not be published.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

from django.db import transaction

from operations.calling.broker.selection import get_broker
from operations.observability import logs
from operations.store.waiting.messages import Envelope

log = logs.get_logger(__name__)

_collected: ContextVar[list[Envelope] | None] = ContextVar("collected_wake_ups", default=None)


def publish_on_commit(envelopes: Sequence[Envelope]) -> None:
    """Publish these messages after the commit. The list is read only then, so it may still grow."""
    transaction.on_commit(lambda: publish(*envelopes))


def publish(*envelopes: Envelope) -> None:
    """Publish the messages of calls that have committed. Log an error instead of raising it."""
    try:
        if (collected := _collected.get()) is not None:
            collected += envelopes
        elif envelopes:
            get_broker().wake(envelopes)
    except Exception:
        log.exception("message_not_published", extra={"operation_id": str(envelopes[0].id)})


@contextmanager
def collecting() -> Iterator[list[Envelope]]:
    """Put what this block would publish into a list, for code that must not wait for the broker."""
    with _collected.set(collected := list[Envelope]()):
        yield collected
