"""Publishes the calls that a caller has committed, and leaves the rest to the dispatcher."""

import time
from collections import deque
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any

from celery.backends.rpc import RPCBackend
from celery.exceptions import SoftTimeLimitExceeded
from kombu.exceptions import KombuError

from operations.celery.caller import database
from operations.celery.caller.call import OutgoingCall
from operations.celery.calls import publishing, receipts, refusals
from operations.celery.calls.message import Message
from operations.observability import logs
from operations.states import delivery, plain_calls
from sekali.conf import conf

log = logs.get_logger(__name__)

#: The seconds that each message of a long transaction gets, beyond the usual time.
_EACH = 0.01
#: How many times the usual time a call gets that waits for the project's own ``on_commit`` hooks.
_BEHIND_HOOK = 18


def allow_time(calls: Sequence[OutgoingCall], *, is_behind_hook: bool = False) -> None:
    """Before the commit, give calls the time to be published, or they would count as lost.

    :param is_behind_hook: an earlier hook may take minutes to upload a file that the task needs
    """
    calls, now = [call for call in calls if call.ticket], time.monotonic()
    usual = conf.SEKALI_LOST_MESSAGE_AGE * (_BEHIND_HOOK if is_behind_hook else 1)
    if any(call.publish_by < now + usual / 2 for call in calls):
        more = _EACH * len(calls)
        extend = partial(plain_calls.extend, [call.id for call in calls], usual + more)
        extended = database.write(calls[0].task.app, extend, in_outage=lambda _: set())
        for call in calls:
            if call.id in extended:
                call.publish_by = now + usual + more


def publish(calls: Sequence[OutgoingCall], producer: Any, *, can_raise: bool = False) -> None:
    """Publish committed calls. They are safe, so their caller must not notice a broker failure.

    :param can_raise: it learns of a message that the broker will never take, as from Celery
    """
    for call in calls:
        call.kept.is_committed = True
    for app, same in groupby(calls, lambda call: call.task.app):
        if waiting := deque(call for call in same if _needs_broker(call)):
            _publish_by_queue(app, waiting, producer, can_raise)


def _needs_broker(call: OutgoingCall) -> bool:
    kept, app = call.kept, call.task.app
    if kept.is_drained:
        return False
    if call.is_new and call.submission.queue and not (call.ticket or call.is_published):
        ask = partial(receipts.needs_probe, app)
        call.needs_probe = database.write(app, ask, in_outage=lambda _: False)
    return bool(call.ticket or call.needs_probe or kept.subscription or kept.events)


def _publish_by_queue(app: Any, waiting: deque[OutgoingCall], given: Any, can_raise: bool) -> None:
    """Publish the waiting calls. After an error, go on with those for other queues."""
    breaker, refused = publishing.breaker_of(app), []
    try:
        while waiting and breaker.may_ask():
            try:
                with app.producer_or_acquire(given) as producer:
                    _publish_all(app, producer, waiting)
                breaker.succeeded()
            except SoftTimeLimitExceeded:  # the calling task's limit, and no fault of the broker
                raise
            except Exception as error:  # each transport has its own
                call = waiting[0]
                queue = call.message.queue
                publishing.note_failure(app, queue, error)
                if can_raise and refusals.is_permanent(error) and _withdraw(app, waiting):
                    raise
                extra = {"task": call.task.name, "reason": refusals.reason(error)}
                log.warning("publishing_paused", extra=extra)
                refused += [each for each in waiting if each.message.queue == queue]
                waiting = deque(each for each in waiting if each.message.queue != queue)
    finally:
        ids = [call.id for call in (*refused, *waiting) if call.ticket]
        if ids:
            # After an outage, they are found as lost messages.
            leave = partial(delivery.mark_unsent, dict.fromkeys(ids))
            database.write(app, leave, in_outage=lambda _: None)


def _withdraw(app: Any, calls: deque[OutgoingCall]) -> bool:
    """Delete the rows of the calls, and return whether the first one was deleted.

    If it stays, the dispatcher makes it a dead letter.
    """
    if calls[0].cause.is_follow_up:
        return False
    ids = [call.id for call in calls]
    withdraw = partial(plain_calls.withdraw, ids)
    return ids[0] in database.write(app, withdraw, in_outage=lambda _: set())


def _publish_all(app: Any, producer: Any, waiting: deque[OutgoingCall]) -> None:
    """Remove each call from ``waiting`` once the broker has its message."""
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
            refusals.despite_earlier(partial(_publish, app, producer, call, message))
            if call.ticket and message.queue:
                declared.add(message.queue)
            if not is_batch:
                waiting.popleft()
    waiting.clear()


def _publish(app: Any, producer: Any, call: OutgoingCall, message: Message) -> None:
    kept = call.kept
    if kept.must_subscribe():
        if isinstance(kept.backend, RPCBackend):  # it uses the broker
            publishing.connect(producer)
        publishing.check_backend(kept.backend)
        kept.subscribe(producer)
    if ticket := call.ticket:
        if time.monotonic() > call.publish_by:  # the dispatcher may have sent one too
            ticket = replace(ticket, is_resent=True)
        publishing.publish(app, producer, message, ticket)
        publishing.count(call.kind.name)
    elif call.needs_probe:
        about = call.id, call.kind.name, call.submission.deployment
        receipts.send_probe(app, producer, call.message, *about)
    while kept.events:
        event, options = kept.events.pop(0)
        with suppress(KombuError):
            publishing.send(producer, event, **options)
