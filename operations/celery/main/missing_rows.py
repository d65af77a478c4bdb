"""Stores the call of a received message that has no row. The primary key prevents a second row.

A row may be missing because the caller has given up on an INSERT that is still committing. The
database may also have lost the row in a failover, or the message may come from a service with
another database. A missing row doesn't show whether the call has run, so no call runs without one.

A row is also missing once it was pruned. Only ended calls are pruned, and only after their
retention.
"""

import json
import uuid
from datetime import timedelta
from functools import partial
from typing import Any

from django.db import transaction

from operations.celery.calls import addresses, canvas_position, routes
from operations.celery.calls.message import OWN, Message, request_id_of, task_id_of
from operations.celery.calls.publishing import Ticket, is_redelivered
from operations.celery.tasks import declaration
from operations.choices import State
from operations.database import Row
from operations.kinds import Kind
from operations.kinds.payload import Input, derived_columns
from operations.observability import logs
from operations.states import acceptance, announcements, delivery, deployments, undeliverable
from sekali.conf import conf
from sekali.stored_call import StoredCall
from sekali.task_ids import timestamp_of

log = logs.get_logger(__name__)

_STORED = "Its row was not in this database, so the worker has stored it."
_FROM_ELSEWHERE = (
    " The deployment {!r} has sent it. If that is another environment, the call may run in both, "
    "so give each a broker of its own."
)
_TOO_OLD = (
    "It has no row, and its message is older than the task's retention. It has probably run and "
    "been pruned. If the database has lost rows, such as in a failover, call the task again."
)
_MAY_HAVE_RUN = (
    "Its caller did not learn whether it was stored, and the broker has delivered its message "
    "again after the task's retention. It may have run and been pruned. Replay it if it has not."
)


def store(task: Any, received: Any, ticket: Ticket, *, is_sent: bool) -> None:
    """Store the call of a message whose header names a row that this database doesn't have.

    The message is dropped instead if it is so old that its call has probably run and been pruned.

    :param is_sent: the worker goes on with this message. Otherwise the dispatcher sends another
    """
    kind = declaration.stored_kind(task, ticket.kind)
    deployments.refresh()
    had_row = ticket.may_be_repeated(received) or deployments.is_ours(ticket.deployment)
    call = _columns(task, kind, ticket.id, received, ticket.queue)
    retention = _retention(kind) if had_row else None
    # Judge a resent message by the age of its call. A service with another database never learns
    # that the call has run here, and keeps sending new messages.
    sent = timestamp_of(ticket.id) if ticket.is_resent else ticket.sent
    about = {"task": task.name, "operation_id": str(ticket.id)}
    if delivery.insert_missing(call, is_sent=is_sent, sent=sent, retention=retention):
        reason = _STORED
        if ticket.deployment not in ("", call["deployment"]):
            reason += _FROM_ELSEWHERE.format(ticket.deployment)
        sender = {"sender": ticket.deployment, "reason": reason}
        log.warning("task_without_operation", extra=about | sender)
    elif delivery.find(ticket.id) is None:
        log.warning("old_message_dropped", extra=about | {"reason": _TOO_OLD})


def store_unconfirmed(task: Any, received: Any, id: uuid.UUID, *, is_sent: bool) -> None:
    """Store a call whose caller does not know whether its own INSERT has committed."""
    kind = declaration.stored_kind(task, "")
    call = _columns(task, kind, id, received, queue_of(task.app, received))
    insert = partial(_insert, call, kind, received.headers[OWN].get("key"))
    if not is_redelivered(received):
        insert(is_sent=is_sent)
        return
    if insert(is_sent=is_sent, sent=timestamp_of(id), retention=_retention(kind)):
        return
    with transaction.atomic():
        if insert(is_sent=False):
            undeliverable.give_up(
                "o.id = %(id)s", undeliverable.failure("MayHaveRun", _MAY_HAVE_RUN), id=id
            )
            # Don't report this dead letter to the result backend, which may hold the call's
            # success.
            announcements.take(id, State.DEAD)


def _insert(call: Row, kind: Kind, key: str | None, **options: Any) -> bool:
    """Insert a call unless it has a row or its key is taken, and return whether it was inserted.

    In a database outage, each beat sends its own message for a due entry. The shared idempotency
    key makes those messages one call.
    """
    if key is None:
        return delivery.insert_missing(call, **options)
    with transaction.atomic():
        if not delivery.insert_missing(call, **options):
            return False
        if acceptance.add_key(call["id"], kind=kind.name, key=key, retention=kind.key_retention):
            return True
        transaction.set_rollback(True)
    log.info("beat_call_joined", extra={"kind": kind.name, "idempotency_key": key})
    return False


def queue_of(app: Any, received: Any) -> str:
    """Return a message's queue from its delivery info, or "" if only the broker knows it."""
    route = received.delivery_info or {}
    options = {"exchange": route.get("exchange") or "", "routing_key": route.get("routing_key")}
    return routes.destination(app, options) or ""


def _retention(kind: Kind) -> timedelta:
    return kind.retention or timedelta(seconds=conf.SEKALI_OPERATION_RETENTION)


def _columns(task: Any, kind: Kind, id: uuid.UUID, received: Any, queue: str) -> Row:
    """Return the columns that the caller would have stored, except for its key and context."""
    message = Message.received(task.app, received, queue)
    args, kwargs, request = message.request(task.app)
    payload = declaration.named_arguments(task, args, kwargs) | message.payload()
    if StoredCall(payload).copies:
        StoredCall(payload).note_personal(kind.personal)
    canvas = canvas_position.place_of(message.headers, request | {"link": request.get("callbacks")})
    if canvas:
        StoredCall(payload).note(canvas=canvas["id"])
    task_id = str(message.headers["id"])
    return {
        "id": id,
        "kind": kind.name,
        "payload": payload,
        "canvas": canvas,
        "request_id": "" if task_id == task_id_of(id) else request_id_of(task_id),
        "deployment": addresses.deployment_of(task.app),
        "queue": queue,
        **{name: message.time(name, task.app) for name in ("eta", "expires")},
        **derived_columns(
            kind, Input(payload, json.dumps(payload), "", payload), id=id, owner=None
        ),
    }
