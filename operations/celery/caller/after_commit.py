"""Publishes calls after their commit. The dispatcher sends those that cannot be published here.

Only a call with a *ticket*, the header that names its row, is published by its caller. For a call
without one, such as a delayed call, the caller may send a *probe*: a message that runs nothing, and
only shows which workers read the queue.
"""

import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain, groupby, islice, takewhile
from typing import Any

from celery.exceptions import SoftTimeLimitExceeded
from kombu.exceptions import KombuError, LimitExceeded

from operations.celery.caller import database, packing
from operations.celery.caller.packing import AnyCall
from operations.celery.calls import publishing, receipts, refusals
from operations.celery.calls.message import Message
from operations.observability import logs
from operations.store.accepting import plain_calls
from operations.store.waiting import delivery
from sekali import lazy
from sekali.conf import conf

log = logs.get_logger(__name__)

#: When a long transaction's deadline for publishing is extended, each message adds this many
#: seconds: 1,000 messages add 10. After the deadline, the dispatcher may take them for lost.
_EACH = 0.01
#: A caller gets this many times ``SEKALI_LOST_MESSAGE_AGE`` to publish a call, if one of the
#: project's own ``on_commit`` callbacks runs first. That callback may be slow.
_BEHIND_HOOK = 18
#: The most messages in one round trip to Redis. If its response is lost, all are sent again.
BATCH = 100
#: The most calls of a long loop that are unpacked at a time.
AT_ONCE = 1_000


def allow_time(parts: Sequence[Iterable[AnyCall]], *, is_behind_hook: bool = False) -> None:
    """Postpone the time at which the calls' messages count as lost, if too little time is left.

    This runs before the commit. A long transaction may have used up the time for publishing.

    :param parts: the calls of each ``on_commit`` callback
    :param is_behind_hook: a callback of the project runs first, so allow more time. That callback
        may take minutes to upload a file that the task needs, for example
    """
    times = [moment for part in parts for moment in packing.times_to_publish(part)]
    if not times:
        return
    now, more = time.monotonic(), _EACH * len(times)
    usual = conf.SEKALI_LOST_MESSAGE_AGE * (_BEHIND_HOOK if is_behind_hook else 1)
    if min(times) >= now + max(usual, more) / 2:
        return
    rest = (call for part in parts for call in part if call.ticket)
    while calls := list(islice(rest, AT_ONCE)):
        extend = partial(plain_calls.extend, [call.id for call in calls], usual + more)
        extended = database.write(calls[0].task.app, extend, in_outage=lambda _: set())
        for call in calls:
            if call.id in extended:
                call.publish_by = now + usual + more
        calls.clear()  # free these calls before the next ones are decompressed


class _Waiting(deque[AnyCall]):
    """The next calls to publish. Each ``popleft()`` adds a further call from ``rest``.

    The calls of a long loop are compressed, and so are not all decompressed at once.
    """

    def __init__(self, calls: Iterator[AnyCall]) -> None:
        super().__init__(islice(calls, AT_ONCE))
        self.rest = calls

    def popleft(self) -> AnyCall:
        self.extend(islice(self.rest, 1))
        return super().popleft()


def publish(calls: Iterable[AnyCall], producer: Any, *, can_raise: bool = False) -> None:
    """Publish committed calls. A broker outage raises no error, because the calls are stored.

    :param can_raise: if the broker will never accept a message, delete the call's row and raise the
        error, as plain Celery would raise it
    """
    for app, same in groupby(calls, lambda call: call.task.app):
        if waiting := _Waiting(filter(_needs_broker, same)):
            _publish_or_leave(app, waiting, producer, can_raise)


def _needs_broker(call: AnyCall) -> bool:
    """Note that the call has committed, and return whether anything is to be sent for it."""
    kept, app = call.kept, call.task.app
    kept.is_committed = True
    if kept.is_drained:
        return False
    if call.is_new and not (call.ticket or call.is_published) and call.queue:
        ask = partial(receipts.needs_probe, app)
        call.needs_probe = database.write(app, ask, in_outage=lambda _: False)
    return bool(call.ticket or call.needs_probe or kept.subscription or kept.events)


def _publish_or_leave(app: Any, waiting: _Waiting, given: Any, can_raise: bool) -> None:
    """Publish the waiting calls. Leave those that the broker does not take to the dispatcher."""
    breaker = publishing.breaker_of(app)
    refused: list[AnyCall] = []
    try:
        while waiting and breaker.may_ask():
            try:
                with _producer(app, given) as producer:
                    _publish_all(app, producer, waiting, in_batches=not refused)
                breaker.succeeded()
            # The calling task has reached its time limit, which must not count as a failure of the
            # broker.
            except SoftTimeLimitExceeded:
                raise
            except Exception as error:  # each transport has its own exception classes
                call = waiting[0]
                publishing.note_failure(app, call.message.queue, error)
                if can_raise and refusals.is_permanent(error) and _withdraw(app, waiting):
                    raise
                extra = {"task": call.task.name, "reason": refusals.reason(error)}
                log.warning("publishing_paused", extra=extra)
                refused += _take_refused(waiting)
    finally:
        if refused or waiting:
            _leave(app, chain(refused, waiting, waiting.rest))


def _producer(app: Any, given: Any) -> Any:
    """Like ``producer_or_acquire()``, which is slow to read a timeout that few callers need."""
    if not given:
        with suppress(LimitExceeded):
            return app.producer_pool.acquire(block=False)
    return app.producer_or_acquire(given)


def _leave(app: Any, calls: Iterable[AnyCall]) -> None:
    """Mark the calls as unsent, so that the dispatcher publishes them.

    If the database is unavailable, the dispatcher later finds them as lost messages instead.
    """
    if ids := dict.fromkeys(call.id for call in calls if call.ticket):
        database.write(app, partial(delivery.mark_unsent, ids), in_outage=lambda _: None)


def _take_refused(waiting: _Waiting) -> list[AnyCall]:
    """Remove and return the first call, which the broker has not accepted.

    Members of its group that go to the same queue are removed too, so that they don't overtake it.
    """

    def place(call: AnyCall) -> tuple[object, str]:
        return call.message.headers.get("group"), call.message.queue

    first = waiting.popleft()
    if not first.message.headers.get("group"):
        return [first]
    waiting.extend(waiting.rest)
    members = [call for call in waiting if place(call) == place(first)]
    others = [call for call in waiting if place(call) != place(first)]
    waiting.clear()
    waiting.extend(others)
    return [first, *members]


def _withdraw(app: Any, calls: _Waiting) -> bool:
    """Delete the rows of the calls, and return whether the first call's row was deleted.

    Nothing is deleted if the first call follows another task, as a link does. If the row stays, the
    dispatcher makes the call a dead letter.
    """
    if calls[0].cause.is_follow_up:
        return False
    ids = [call.id for call in calls]
    withdraw = partial(plain_calls.withdraw, ids)
    return ids[0] in database.write(app, withdraw, in_outage=lambda _: set())


def _publish_all(app: Any, producer: Any, waiting: _Waiting, *, in_batches: bool) -> None:
    """Publish the calls, and remove each from ``waiting`` once the broker has it.

    If this raises, the call that has failed is the first one left in ``waiting``.
    """
    live_backends: list[Any] = []
    # Publish in batches only if the producer supports that. kombu 5.6 does not.
    if in_batches and len(waiting) > 1 and getattr(producer, "supports_batch_publish", False):
        _publish_batches(app, producer, waiting, live_backends)
    while waiting:
        call = waiting[0]
        refusals.despite_earlier(
            partial(_publish, app, producer, call, call.message, live_backends)
        )
        _note_published(waiting.popleft())


def _publish_batches(app: Any, producer: Any, waiting: _Waiting, live_backends: list[Any]) -> None:
    """Publish batches until one fails.

    Its calls stay in ``waiting``, to be published one by one.

    Redis runs the rest of a batch after it has rejected a command. So a batch mixes routes (a queue
    and a priority) only if each has just accepted a message. Otherwise one broken route would make
    the working routes get their messages twice.
    """
    publishing.connect(producer)
    working: set[str] = set()
    while len(waiting) > 1:
        first = _route_of(waiting[0])
        routes = working if first in working else {first}
        batch = list(takewhile(lambda call: _route_of(call) in routes, islice(waiting, BATCH)))  # noqa: B023
        if not _publish_batch(app, producer, batch, live_backends):
            live_backends.clear()
            return
        for _ in batch:
            _note_published(waiting.popleft())
        working.add(first)


def _route_of(call: AnyCall) -> str:
    """Return the queue and priority of the call's message, or "" if the call has no ticket."""
    return call.ticket.route if call.ticket else ""


def _publish_batch(app: Any, producer: Any, calls: list[AnyCall], live_backends: list[Any]) -> bool:
    """Publish the calls in one round trip, and return whether that has succeeded.

    After a failure, the broker may still have received any of the messages.
    """
    events = [call.kept.events.copy() for call in calls]
    declared: set[str] = set()
    try:
        with producer.batch():
            for call in calls:
                message = call.message
                # Declare each queue once in a batch, because kombu copies the queue for each
                # declaration.
                if message.queue in declared:
                    message = replace(message, declare=[], queue="")
                _publish(app, producer, call, message, live_backends)
                if call.ticket and message.queue:
                    declared.add(message.queue)
    except Exception as error:  # noqa: BLE001  (a single message will raise it again)
        # Check the cause too, because kombu wraps an exception that interrupts a batch.
        for each in (error, error.__cause__):
            if isinstance(each, SoftTimeLimitExceeded):
                raise each from None
        for call, own_events in zip(calls, events, strict=True):
            call.kept.events = own_events
            call.publish_by = 0  # marks the call's next message as a possible duplicate
        return False
    return True


def _note_published(call: AnyCall) -> None:
    if call.ticket:
        publishing.count(call.kind.name)


def _publish(
    app: Any, producer: Any, call: AnyCall, message: Message, live_backends: list[Any]
) -> None:
    """Subscribe to the call's result, and publish its message and its events.

    :param live_backends: the result backends that have just responded, and are not asked again
    """
    kept = call.kept
    if kept.must_subscribe():
        # The RPC backend subscribes through the broker.
        if lazy.is_instance(kept.backend, "celery.backends.rpc:RPCBackend"):
            publishing.connect(producer)
        if kept.backend not in live_backends:
            publishing.check_backend(kept.backend)
            live_backends.append(kept.backend)
        kept.subscribe(producer)
    if ticket := call.ticket:
        # The message is late, so mark it as a possible duplicate: the dispatcher may have sent one
        # too.
        if time.monotonic() > call.publish_by:
            ticket = replace(ticket, is_resent=True)
        publishing.publish(app, producer, message, ticket)
    elif call.needs_probe:
        about = call.id, call.kind.name, call.deployment
        receipts.send_probe(app, producer, call.message, *about)
    while kept.events:
        event, options = kept.events.pop(0)
        with suppress(KombuError):
            publishing.send(producer, event, **options)
