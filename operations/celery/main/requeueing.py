"""A worker that cannot reach the database leaves stored calls in their queues.

Autoscalers and alerts then see the backlog, and workers that do reach the database can take it.
The worker cannot simply stop consuming, because calls that are not stored may stand behind the
stored ones, and need no database. So it puts each stored message back at the end of its queue. When
one comes round again within ``PAUSE``, it waits unacknowledged, which keeps this from spinning.
"""

import time
from dataclasses import replace
from functools import partial
from typing import Any

from operations.attempts.release import complete_rescue, publish_woken
from operations.celery.calls import connections, publishing
from operations.celery.calls.message import Message
from operations.celery.calls.publishing import Ticket
from operations.celery.main import writes
from operations.celery.tasks import own_connection
from operations.observability import logs
from operations.states import delivery, rescue

log = logs.get_logger(__name__)

#: Seconds between two passes through a queue.
PAUSE = 3.0


def can_claim() -> bool:
    """Whether every claim that has failed is given back.

    One child may be refused while the others work, so only the main process's own failure counts.
    """
    return not writes.unreleased_claims()


def note_failed_claim(task: str, ticket: Ticket, *, has_timed_out: bool) -> None:
    """Give back the claim of a child, which may have committed although it has failed."""
    if has_timed_out:  # remembered here, since each child may run only one task
        own_connection.server.note_slowness(ticket.slowness)
    writes.release_claim(task, partial(_release, ticket), ticket, has_timed_out=has_timed_out)


def _release(ticket: Ticket) -> None:
    delivery.wait_for_commit(ticket.id)
    complete_rescue(*rescue.return_claims_of(ticket.claimed_by), publish_woken)


def must_wait(received: Any, ticket: Ticket) -> bool:
    """Whether it is too early to put this message back again. Hosts' clocks may differ."""
    left = min(float(ticket.requeued or 0) + PAUSE - time.time(), PAUSE)
    until: float = vars(received).setdefault("sekali_held_until", time.monotonic() + left)
    return time.monotonic() < until


def put_back(app: Any, received: Any, ticket: Ticket, *, yields: bool = False) -> None:
    """Publish a copy of a received message. If that fails, the dispatcher finds it lost.

    :param yields: it also goes behind the messages of a lower priority
    """
    is_resent = ticket.may_be_repeated(received)
    ticket = replace(ticket, claimed_by="", is_resent=is_resent, requeued=repr(time.time()))
    try:
        with app.producer_or_acquire() as producer:
            message = Message.received(app, received, ticket.queue)
            if yields:
                last = connections.last_priority(app, producer, ticket.queue, ticket.priority)
                if last != ticket.priority:
                    message.options["priority"] = last
            publishing.publish(app, producer, message, ticket)
    except Exception as error:  # noqa: BLE001  (each transport has its own)
        about = {"task": received.headers.get("task"), "reason": str(error)}
        log.warning("broker_unavailable", extra=about)


def restore_priority(received: Any, ticket: Ticket) -> None:
    """Give a message that was put back its call's priority, which the task and its retries see."""
    if ticket.requeued and ticket.priority != (received.properties.get("priority") or 0):
        received.properties["priority"] = ticket.priority
