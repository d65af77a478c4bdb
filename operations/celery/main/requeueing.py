"""A worker that cannot claim leaves stored calls in their queues.

Autoscalers and alerts then see the backlog, and workers that do reach the database can take it.
The worker cannot simply stop consuming, because calls that are not stored may stand behind the
stored ones, and need no database. So it puts each stored message back at the end of its queue. When
one comes round again within ``PAUSE``, it waits unacknowledged, which keeps this from spinning.
"""

import time
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from operations.attempts.release import complete_rescue, publish_woken
from operations.celery.calls import publishing
from operations.celery.calls.message import Message
from operations.celery.calls.publishing import Ticket
from operations.celery.main import writes
from operations.celery.tasks import own_connection
from operations.observability import logs
from operations.states import delivery, rescue

log = logs.get_logger(__name__)

#: Seconds between two passes through a queue, and between a failed claim and the next.
PAUSE = 3.0


@dataclass
class _Failure:
    """The latest claim that has failed."""

    #: It gives that claim back, and so also shows when the database responds again.
    release: writes.Write | None = None
    until: float = 0
    #: The factor by which claims wait longer since one has had no response, and until when.
    slowness: int = 1
    slow_until: float = 0


_failure = _Failure()


def can_claim() -> bool:
    release = _failure.release
    return release is None or (release.is_done and time.monotonic() >= _failure.until)


def slowness() -> int:
    """This process keeps it for its children, since each of them may run only one task."""
    return _failure.slowness if time.monotonic() < _failure.slow_until else 1


def note_failed_claim(task: str, ticket: Ticket, *, has_timed_out: bool) -> None:
    """The claim of a child has failed. It may have committed all the same."""
    if has_timed_out:
        _failure.slowness = max(slowness(), min(2 * ticket.slowness, own_connection.SLOWEST))
        _failure.slow_until = time.monotonic() + own_connection.MEMORY_OF_SLOWNESS
    _failure.release = writes.later(task, partial(_release, ticket), ticket, is_ending=False)
    _failure.until = time.monotonic() + PAUSE


def _release(ticket: Ticket) -> None:
    delivery.wait_for_commit(ticket.id)
    complete_rescue(*rescue.return_claims_of(ticket.claimed_by), publish_woken)


def seconds_to_hold(ticket: Ticket) -> float:
    """How long a message must wait before it is put back again. Hosts' clocks may differ."""
    left = float(ticket.requeued or 0) + PAUSE - time.time()
    return min(max(left, 0), PAUSE)


def put_back(app: Any, received: Any, ticket: Ticket) -> None:
    """Publish a copy of a received message. If that fails, the dispatcher finds it lost."""
    is_resent = ticket.may_be_repeated(received)
    ticket = replace(ticket, claimed_by="", is_resent=is_resent, requeued=repr(time.time()))
    try:
        with app.producer_or_acquire() as producer:
            publishing.publish(app, producer, Message.received(app, received, ticket.queue), ticket)
    except Exception as error:  # noqa: BLE001  (each transport has its own)
        about = {"task": received.headers.get("task"), "reason": str(error)}
        log.warning("broker_unavailable", extra=about)
