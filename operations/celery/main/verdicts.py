"""Decides whether a message that the main process has received goes on to Celery.

A stored call's message has a *ticket*, the header that names its row. Only the child's claim of
that row keeps a call from running twice. Duplicates are dropped here so that Celery sends no
signals and events for them. An ordinary message needs no query.
"""

import enum
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from celery.worker import state
from django.db import transaction

from operations.celery.calls import addresses, plain_workers, publishing, receipts
from operations.celery.calls.message import OWN
from operations.celery.calls.publishing import Ticket, Unconfirmed
from operations.celery.main import missing_rows, requeueing, unconfirmed, writes
from operations.celery.tasks import declaration
from operations.store.database import fetch_one
from operations.store.ended import dead_letters
from operations.store.waiting import delivery

_RETURNED = "The broker has returned its rejected message."
_LETTERS = """
SELECT o.state, COALESCE(o.epoch, 0) AS epoch,
    max(letter.id) FILTER (WHERE letter.state = 'open') AS open,
    count(*) FILTER (WHERE letter.reason = %(reason)s) AS returns
FROM operations_operation AS o LEFT JOIN operations_deadletter AS letter ON operation_id = o.id
WHERE o.id = %(id)s GROUP BY o.id
"""


class Verdict(enum.Enum):
    RUN = enum.auto()
    DROP = enum.auto()
    #: Hold the message, and decide again in a moment.
    LATER = enum.auto()
    #: Put the message back into its queue; see ``requeueing``.
    PUT_BACK = enum.auto()


def judge(task: Any, message: Any) -> Verdict | writes.Write:
    """Return what to do with the message, or a database write whose result will say that."""
    ticket = Ticket.read(message.headers)
    write = writes.later if requeueing.restore(message, ticket) else writes.now_or_later
    if ticket is None:
        if receipts.note_probe(message.headers):
            return Verdict.DROP
        if sent := Unconfirmed.read(message.headers) or unconfirmed.adopt(task, message):
            return write(task.name, partial(_confirm, task, message, sent))
        return Verdict.RUN
    plain_workers.release(message.headers)
    if rejections := _rejections(message.headers):
        receipts.note(ticket)
        return write(task.name, partial(_reopen, ticket, message.headers, rejections))
    if not requeueing.can_claim():
        return Verdict.PUT_BACK
    receipts.note(ticket)
    if _is_in_this_worker(message, ticket):
        return Verdict.DROP
    # Ask the database about a possible duplicate. Skip that for a message that was put back,
    # because on a slow database the check would make each claim fail.
    if ticket.may_be_repeated(message) and not ticket.requeued:
        is_awaited = partial(_is_awaited, task, message, ticket)
        # If the database can't tell, let the message through. The child's claim then decides.
        if not writes.if_possible(task.name, is_awaited, otherwise=True):
            return Verdict.DROP
    # Celery remembers the id of an expired call as revoked, and would drop the replay.
    if ticket.is_replay:
        state.revoked.discard(message.headers.get("id"))
    return Verdict.RUN


def _is_awaited(task: Any, message: Any, ticket: Ticket) -> bool:
    if call := delivery.find(ticket.id):
        return call.awaits(ticket.epoch)
    missing_rows.store(task, message, ticket, is_sent=True)
    return bool((call := delivery.find(ticket.id)) and call.awaits(0))


def _confirm(task: Any, message: Any, sent: Unconfirmed) -> Verdict:
    """Give a row and a ticket to a message that has neither. The call is then claimed as usual."""
    can_have_ticket = "task" in message.headers  # Celery ignores the headers of protocol 1
    id = unconfirmed.store(task, message, sent, is_sent=can_have_ticket)
    call = delivery.find(id)
    # The dispatcher sends a call that has to wait, as for its countdown or its rate.
    if not (can_have_ticket and call and call.awaits(0) and call.sent):
        return Verdict.DROP
    route = publishing.route_of(call.queue or "", message.properties.get("priority"))
    kind, deployment = declaration.kind_of(task).name, addresses.deployment_of(task.app)
    ticket = Ticket(id, call.sent, 0, route, kind=kind, deployment=deployment)
    message.headers[OWN] = ticket.header()
    return Verdict.RUN


def _rejections(headers: Any) -> int:
    """Return how often RabbitMQ has moved the rejected message to a dead letter exchange."""
    with suppress(KeyError, TypeError):
        return sum(each["count"] for each in headers["x-death"] if each["reason"] == "rejected")
    return 0


def _reopen(ticket: Ticket, headers: Any, rejections: int) -> Verdict:
    """Replay a call that a dead letter exchange has returned. Some projects retry that way."""
    call = fetch_one(_LETTERS, {"id": ticket.id, "reason": _RETURNED})
    if call is None or call["state"] == "pending":
        return Verdict.RUN
    if call["state"] == "running":
        return Verdict.LATER  # the outcome of the rejected attempt is not stored yet
    with transaction.atomic():
        is_new = call["open"] and rejections > call["returns"]
        if not (is_new and dead_letters.replay(call["open"], by=None, reason=_RETURNED)):
            return Verdict.DROP
        delivery.mark_sent(ticket.id)
    headers[OWN] = replace(ticket, epoch=call["epoch"]).header()
    return Verdict.RUN


def _is_in_this_worker(message: Any, ticket: Ticket) -> bool:
    """Return whether this worker already holds a message for the same attempt.

    Celery would announce a copy, and then lose track of the request that has the same id.
    """
    request: Any = state.requests.get(message.headers.get("id"))
    held = getattr(request, "ticket", None)
    if not held or (held.id, held.epoch) != (ticket.id, ticket.epoch):
        return False
    # Check that the request is still waiting or running. When it reconnects, Celery 5.6 discards
    # prefetched requests, but leaves them in ``state.requests``.
    scheduled = getattr(state, "scheduled_requests", ())
    return any(
        request in each for each in (state.reserved_requests, state.active_requests, scheduled)
    )
