"""Decides in the worker's main process whether a message goes on to Celery."""

import enum
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from celery import bootsteps, signals
from celery.exceptions import InvalidTaskError
from celery.utils.imports import symbol_by_name
from celery.utils.log import get_logger
from celery.worker import state
from django.db import transaction
from kombu.exceptions import ContentDisallowed, DecodeError

from operations.celery.caller import left_out
from operations.celery.calls import publishing, receipts
from operations.celery.calls.message import OWN
from operations.celery.calls.publishing import Ticket
from operations.celery.child import claiming
from operations.celery.main import bookkeeping, requests
from operations.celery.tasks import selection
from operations.database import execute, fetch_one, persistently
from operations.observability import logs
from operations.states import dead_letters, unknown_kinds
from sekali.conf import conf

log = logs.get_logger(__name__)

_RETURNED = "The broker has returned its rejected message."
_LETTERS = """
SELECT o.state, COALESCE(o.epoch, 0) AS epoch,
    max(letter.id) FILTER (WHERE letter.state = 'open') AS open,
    count(*) FILTER (WHERE letter.reason = %(reason)s) AS returns
FROM operations_operation AS o LEFT JOIN operations_deadletter AS letter ON operation_id = o.id
WHERE o.id = %(id)s GROUP BY o.id
"""
_MARK_SENT = """
UPDATE operations_operation
SET sent_at = statement_timestamp(), due_at = statement_timestamp() + %(age)s * interval '1 second'
WHERE id = %(id)s
"""


class _Verdict(enum.Enum):
    RUN = enum.auto()
    DROP = enum.auto()
    LATER = enum.auto()


class Claims(bootsteps.Step):
    """Celery makes new strategies and tracers whenever its consumer connects."""

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        if left_out.why_without_store(parent.app):
            return
        update = parent.update_strategies

        def update_strategies() -> None:
            # A renamed task may be registered under its old name too.
            tasks = {
                name: task
                for name, task in parent.app.tasks.items()
                if selection.can_be_claimed(task)
            }
            for task in tasks.values():
                if not issubclass(base := symbol_by_name(task.Request), requests.StoredRequest):
                    task.Request = type(base.__name__, (requests.StoredRequest, base), {})
            update()
            for name in tasks:
                parent.strategies[name] = _without_duplicates(parent.strategies[name], parent)
            claiming.wrap_tracers(parent.app)

        parent.update_strategies = update_strategies
        parent.on_unknown_task = partial(_on_unknown_task, parent, parent.on_unknown_task)


def _without_duplicates(strategy: Callable[..., Any], consumer: Any) -> Callable[..., Any]:
    def receive(message: Any, body: Any, ack: Any, *args: Any, **options: Any) -> Any:
        ticket = Ticket.read(message.headers)
        verdict = _judge(message, ticket) if ticket else _judge_unstored(message.headers)
        if verdict is _Verdict.DROP:
            return ack(get_logger(__name__), (Exception,))
        if verdict is _Verdict.LATER:
            return _receive_later(consumer, message)
        try:
            return strategy(message, body, ack, *args, **options)
        except (ContentDisallowed, DecodeError, InvalidTaskError) as error:
            if ticket:
                requests.end_unreadable(consumer, message, ticket, error)
            raise

    return receive


def _judge(message: Any, ticket: Ticket) -> _Verdict:
    receipts.note(ticket)
    if rejections := _rejections(message.headers):
        reopen = partial(_reopen, ticket, message.headers, rejections)
        return bookkeeping.if_possible(message.headers.get("task"), reopen, _Verdict.LATER)
    if _is_duplicate(message, ticket):
        return _Verdict.DROP
    if ticket.is_replay:  # the worker remembers an id that has expired
        state.revoked.discard(message.headers.get("id"))
    return _Verdict.RUN


def _judge_unstored(headers: Any) -> _Verdict:
    """For a message that names no operation."""
    if receipts.note_introduction(headers):
        return _Verdict.DROP
    if (id := publishing.unconfirmed_id(headers)) is None:
        return _Verdict.RUN
    # If the call was stored after all, the dispatcher sends it.
    return bookkeeping.if_possible(
        headers.get("task"),
        lambda: _Verdict.DROP if requests.read_call(id) else _Verdict.RUN,
        otherwise=_Verdict.LATER,
    )


def _rejections(headers: Any) -> int:
    """How often RabbitMQ has given the message to a dead letter exchange after a rejection."""
    with suppress(KeyError, TypeError):
        return sum(each["count"] for each in headers["x-death"] if each["reason"] == "rejected")
    return 0


def _reopen(ticket: Ticket, headers: Any, rejections: int) -> _Verdict:
    """Some projects retry through that exchange. Each return replays the call's dead letter."""
    call = persistently(lambda: fetch_one(_LETTERS, {"id": ticket.id, "reason": _RETURNED}))
    if call is None or call["state"] == "pending":
        return _Verdict.RUN
    if call["state"] == "running":
        return _Verdict.LATER  # its ending is not stored yet
    with transaction.atomic():
        is_new = call["open"] and rejections > call["returns"]
        if not (is_new and dead_letters.replay(call["open"], by=None, reason=_RETURNED)):
            return _Verdict.DROP
        execute(_MARK_SENT, {"id": ticket.id, "age": conf.SEKALI_LOST_MESSAGE_AGE})
    headers[OWN] = replace(ticket, epoch=call["epoch"]).header()
    return _Verdict.RUN


def _on_unknown_task(
    consumer: Any, as_celery: Callable[..., Any], body: Any, message: Any, error: Any
) -> Any:
    """A stored call waits for a worker that knows its task, so it has not failed."""
    if (ticket := Ticket.read(message.headers)) is None:
        return as_celery(body, message, error)
    task = message.headers.get("task")
    receipts.note(ticket)
    if not bookkeeping.if_possible(task, partial(_defer, ticket, message.headers), otherwise=True):
        return as_celery(body, message, error)
    reason = "This worker does not have the task. The call waits for one that does."
    log.warning(
        "task_unknown", extra={"task": task, "operation_id": str(ticket.id), "reason": reason}
    )
    id = message.headers.get("id")
    signals.task_unknown.send(sender=consumer, message=message, exc=error, name=task, id=id)
    return message.ack_log_error(get_logger(__name__), (Exception,))


def _defer(ticket: Ticket, headers: Any) -> bool:
    """Return False if the call has no operation."""
    if requests.read_call(ticket.id) is None:
        return False
    unknown_kinds.defer(ticket.id, requests.kind_of_message(ticket, headers))
    return True


def _receive_later(consumer: Any, message: Any) -> None:
    """It stays unacknowledged, as Celery's delayed messages do, and holds up no other."""
    connection, qos = consumer.connection, consumer.qos

    def receive() -> None:
        if consumer.connection is connection:  # otherwise the broker has taken it back
            qos.decrement_eventually()
            consumer.create_task_handler()(message)

    qos.increment_eventually()
    consumer.timer.call_after(conf.SEKALI_LOST_MESSAGE_AGE, receive)


def _is_duplicate(message: Any, ticket: Ticket) -> bool:
    """Celery would announce it, and then lose track of the request that has the same id."""
    request: Any = state.requests.get(message.headers.get("id"))
    held = getattr(request, "ticket", None)
    if held and (held.id, held.epoch) == (ticket.id, ticket.epoch) and _is_alive(request):
        return True
    if not (ticket.is_resent or (message.delivery_info or {}).get("redelivered")):
        return False
    read = partial(requests.read_call, ticket.id, ticket.epoch)
    row = bookkeeping.if_possible(message.headers.get("task"), read, otherwise=None)
    return row is not None and not row["is_awaited"]  # without a row, the claim decides


def _is_alive(request: Any) -> bool:
    """When it reconnects, Celery 5.6 discards prefetched requests, but still finds them by id."""
    scheduled = getattr(state, "scheduled_requests", ())
    return any(
        request in each for each in (state.reserved_requests, state.active_requests, scheduled)
    )
