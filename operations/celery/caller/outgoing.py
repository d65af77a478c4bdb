"""Stores calls and publishes them after the commit, or sends them as before if it cannot."""

from collections import deque
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any

from celery.backends.rpc import RPCBackend
from celery.exceptions import SoftTimeLimitExceeded
from django.db import connection, transaction
from kombu.exceptions import KombuError

from operations.celery.caller import borrowing, inserting, left_out
from operations.celery.caller.storing import Call
from operations.celery.calls import publishing, receipts, refusals
from operations.celery.calls.message import Message
from operations.celery.calls.publishing import Ticket
from operations.celery.tasks import running
from operations.database import DatabaseUnavailable, is_read_only
from operations.observability import logs
from operations.states import plain_calls

log = logs.get_logger(__name__)


def store_or_send(calls: Sequence[Call], producer: Any) -> None:
    """:param producer: that of a group or of beat. It may be the only one that the pool allows"""
    try:
        store(calls, producer, has_caller=True)
    except DatabaseUnavailable as error:
        for call in calls:
            send_unstored(call, error, producer)


def store(calls: Sequence[Call], producer: Any = None, *, has_caller: bool = False) -> None:
    """:param has_caller: ``delay()`` has not returned yet, so it can still raise"""
    if borrowing.is_doomed():
        for call in calls:  # an error here would hide the one that has broken the transaction
            reason = "its transaction has failed"
            log.warning("task_rolled_back", extra={"task": call.task.name, "reason": reason})
        return

    def insert() -> tuple[bool, bool]:
        # Django has no hook for a commit that the project makes by hand.
        has_hook, is_committed = connection.in_atomic_block, borrowing.commits_at_once()
        inserting.insert(calls, can_send=has_hook or is_committed)
        return has_hook, is_committed

    needs_row = any(call.needs_row for call in calls)
    has_hook, is_committed = borrowing.write(calls[0].task.app, insert, needs_row=needs_row)
    new = [
        call
        for call in calls
        if call.is_new and (call.kind.relayed or running.has_backend(call.task))
    ]
    if new and has_hook:
        transaction.on_commit(partial(hand_over, new))  # by then the producer may be released
    elif is_committed:
        hand_over(new, producer, has_caller=has_caller)


def send_unstored(call: Call, error: DatabaseUnavailable, producer: Any) -> None:
    if call.needs_row:
        raise error
    left_out.report(call.task.name, f"the database is unavailable: {error}")
    if call.has_reached_database and not is_read_only(error.__cause__ or error):
        call.sender.headers = publishing.unconfirmed(call.id)
    call.sender.as_before(producer)


def hand_over(calls: Sequence[Call], producer: Any = None, *, has_caller: bool = False) -> None:
    """The calls are safe, so their caller must not notice a failure of the broker.

    It learns only of a message that the broker will never take, as it would from Celery.
    """
    for call in calls:
        call.sender.is_committed = True
    for app, same in groupby(calls, lambda call: call.task.app):
        if waiting := deque(call for call in same if _needs_broker(call)):
            _publish_or_owe(app, waiting, producer, has_caller)


def _needs_broker(call: Call) -> bool:
    sender = call.sender
    if sender.is_drained:
        return False
    if call.is_new and call.submission.queue and not call.ticket:
        with suppress(DatabaseUnavailable):
            ask = partial(receipts.needs_introduction, call.task.app)
            call.introduces = borrowing.afterwards(ask)
    return bool(call.ticket or call.introduces or sender.subscription or sender.events)


def _publish_or_owe(app: Any, waiting: deque[Call], given: Any, has_caller: bool) -> None:
    breaker, owed = publishing.breaker_of(app), []
    try:
        while waiting and breaker.may_ask():
            try:
                with app.producer_or_acquire(given) as producer:
                    _publish_all(app, producer, waiting)
                breaker.succeeded()
            except SoftTimeLimitExceeded:  # that of the calling task, and no fault of the broker
                raise
            except Exception as error:  # each transport has its own
                call = waiting[0]
                queue = call.message.queue
                publishing.note_failure(app, queue, error)
                if has_caller and refusals.is_permanent(error) and _withdraw(waiting):
                    raise
                extra = {"task": call.task.name, "reason": refusals.reason(error)}
                log.warning("publishing_paused", extra=extra)
                owed += [each for each in waiting if each.message.queue == queue]
                waiting = deque(each for each in waiting if each.message.queue != queue)
    finally:
        if ids := [call.id for call in (*owed, *waiting) if call.ticket]:
            with suppress(DatabaseUnavailable):  # then they are found as lost messages
                borrowing.afterwards(partial(plain_calls.owe, ids))


def _withdraw(calls: deque[Call]) -> bool:
    """If the first one stays, the dispatcher makes it a dead letter."""
    if not calls[0].is_follow_up:  # its task has ended, and cannot handle an error
        with suppress(DatabaseUnavailable):
            ids = [call.id for call in calls]
            return ids[0] in borrowing.afterwards(partial(plain_calls.withdraw, ids))
    return False


def _publish_all(app: Any, producer: Any, waiting: deque[Call]) -> None:
    """Remove each call from the line once the broker has its message."""
    # kombu 5.6 has no batches.
    is_batch = len(waiting) > 1 and getattr(producer, "supports_batch_publish", False)
    if is_batch:
        publishing.connect(producer)
    declared: set[str] = set()
    with producer.batch() if is_batch else nullcontext():
        for call in waiting.copy():
            message = call.message
            if is_batch and message.queue in declared:  # it would copy the queue each time
                message = replace(message, declare=[], queue="")
            _publish(app, producer, call, message)
            if call.ticket and message.queue:
                declared.add(message.queue)
            if not is_batch:
                waiting.popleft()
    waiting.clear()


def _publish(app: Any, producer: Any, call: Call, message: Message) -> None:
    sender = call.sender
    if subscription := sender.take_subscription():
        if isinstance(subscription.backend, RPCBackend):  # it uses the broker
            publishing.connect(producer)
        publishing.check_backend(subscription.backend)
        subscription.begin(producer)
    if ticket := _valid_ticket(call):
        publishing.publish(app, producer, message, ticket)
    elif call.introduces:
        receipts.introduce(app, producer, call.message, call.id)
    while sender.events:
        event, options = sender.events.pop(0)
        with suppress(KombuError):
            publishing.send(producer, event, **options)


def _valid_ticket(call: Call) -> Ticket | None:
    """After a long transaction, the dispatcher may have taken the call over."""
    if not (call.ticket and call.deadline):
        return None
    try:
        return call.ticket if borrowing.afterwards(call.deadline.may_publish) else None
    except DatabaseUnavailable:
        return replace(call.ticket, is_resent=True)
