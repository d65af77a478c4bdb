"""Stores the call of a received message that has no row. The primary key prevents a second row.

A row may be missing because the caller has given up on an INSERT that is still committing. The
database may also have lost the row in a failover. A missing row doesn't show whether the call has
run, so no call runs without one. Another deployment runs its call itself, so the call becomes a
dead letter here.

A row is also missing once it was pruned. Only ended calls are pruned, and only after their
retention.
"""

import json
import uuid
from datetime import timedelta
from functools import partial
from typing import Any

from django.db import transaction
from kombu.exceptions import DecodeError

from operations.celery.calls import addresses, canvas_position, routes
from operations.celery.calls.message import Message, request_id_of, task_id_of
from operations.celery.calls.publishing import Ticket
from operations.celery.tasks import declaration
from operations.definitions import Kind
from operations.definitions.payload import Input, derived_columns
from operations.formats import nesting
from operations.formats.choices import State
from operations.formats.stored_call import CANVAS, StoredCall
from operations.formats.task_ids import timestamp_of
from operations.observability import logs
from operations.store.accepting import deployments
from operations.store.database import Row
from operations.store.ending import announcements
from operations.store.ending.ending_types import Failure
from operations.store.waiting import delivery, undeliverable
from sekali.conf import conf

log = logs.get_logger(__name__)

_STORED = "Its row was not in this database, so the worker has stored it."
_FROM_ELSEWHERE = (
    "The deployment {!r} has sent this call, which has no row in this database. If that is another "
    "environment, give each a broker of its own, and discard this dead letter. If it is another "
    "service, name the task in that service's exclude=, and replay this dead letter."
)
_TOO_OLD = (
    "It has no row, and its message is older than the task's retention. It has probably run and "
    "been pruned. If the database has lost rows, such as in a failover, call the task again."
)


def store(task: Any, received: Any, ticket: Ticket, *, is_sent: bool) -> None:
    """Store the call of a message whose header names a row that this database doesn't have.

    The message is dropped instead if it is so old that its call has probably run and been pruned.

    :param is_sent: the worker goes on with this message. Otherwise the dispatcher sends another
    """
    kind = declaration.stored_kind(task, ticket.kind)
    refusal = refusal_of(ticket.deployment)
    had_row = ticket.may_be_repeated(received) or not refusal
    call = _columns(task, kind, ticket.id, Message.received(task.app, received, ticket.queue))
    retention = retention_of(kind) if had_row else None
    # Judge a resent message by the age of its call. A service with another database never learns
    # that the call has run here, and keeps sending new messages.
    sent = timestamp_of(ticket.id) if ticket.is_resent else ticket.sent
    about = {"task": task.name, "operation_id": str(ticket.id)}
    insert = partial(delivery.insert_missing, call, sent=sent, retention=retention)
    with transaction.atomic():
        if (is_new := insert(is_sent=is_sent and not refusal)) and refusal:
            give_up(ticket.id, refusal)
    if is_new:
        reason = refusal.message if refusal else _STORED
        log.warning("task_without_operation", extra=about | {"reason": reason})
    elif delivery.find(ticket.id) is None:
        log.warning("old_message_dropped", extra=about | {"reason": _TOO_OLD})


def refusal_of(sender: str) -> Failure | None:
    """Return why a call without a row must not run here, if another deployment has sent it."""
    deployments.refresh()
    if deployments.is_ours(sender):
        return None
    return undeliverable.failure("OtherDeployment", _FROM_ELSEWHERE.format(sender))


def give_up(id: uuid.UUID, why: Failure) -> None:
    """Make a dead letter of a call that the open transaction has stored."""
    undeliverable.give_up("o.id = %(id)s", why, id=id)
    # Don't report this dead letter to the result backend, which may hold the call's success.
    announcements.take(id, State.DEAD)


def destination_of(app: Any, received: Any) -> str | None:
    """Return ``routes.destination()`` for a received message."""
    route = received.delivery_info or {}
    options = {"exchange": route.get("exchange") or "", "routing_key": route.get("routing_key")}
    return routes.destination(app, options)


def queue_of(app: Any, received: Any) -> str:
    """Return a message's queue from its delivery info, or "" if only the broker knows it."""
    return destination_of(app, received) or ""


def retention_of(kind: Kind) -> timedelta:
    return kind.retention or timedelta(seconds=conf.SEKALI_OPERATION_RETENTION)


def decoded(task: Any, message: Message) -> tuple[Any, Any, Row] | None:
    """Return ``args``, ``kwargs`` and the request, or None if they are unreadable or too deep."""
    try:
        args, kwargs, request = call = message.request(task.app)
    except DecodeError:
        return None
    return None if nesting.is_call_too_deep(args, kwargs, map(request.get, CANVAS)) else call


def read(task: Any, kind: Kind, id: uuid.UUID, message: Message) -> Row:
    """Return ``payload``, ``canvas`` and ``request_id`` for the row of a received message."""
    if call := decoded(task, message):
        args, kwargs, request = call
        message.note_arguments(task.app, args, kwargs)
        payload = declaration.named_arguments(task, args, kwargs) | message.payload()
    else:  # keep the body as it is, for the dead letter
        request, payload = {}, message.payload(is_opaque=True)
    if StoredCall(payload).copies:
        StoredCall(payload).note_personal(kind.personal)
    canvas = canvas_position.place_of(message.headers, request | {"link": request.get("callbacks")})
    if canvas:
        StoredCall(payload).note(canvas=canvas["id"])
    task_id = str(message.headers["id"])
    request_id = "" if task_id == task_id_of(id) else request_id_of(task_id)
    return {"payload": payload, "canvas": canvas, "request_id": request_id}


def _columns(task: Any, kind: Kind, id: uuid.UUID, message: Message) -> Row:
    """Return the columns that the caller would have stored, except for its key and context."""
    call = read(task, kind, id, message)
    payload = call["payload"]
    return call | {
        "id": id,
        "kind": kind.name,
        "deployment": addresses.deployment_of(task.app),
        "queue": message.queue,
        **{name: message.time(name, task.app) for name in ("eta", "expires")},
        **derived_columns(
            kind, Input(payload, json.dumps(payload), "", payload), id=id, owner=None
        ),
    }
