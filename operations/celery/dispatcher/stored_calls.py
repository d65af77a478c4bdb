"""Publishes the calls that the dispatcher has marked as sent, and handles the broker's errors.

Each message gets a *ticket*, the header that names the call's row.
"""

import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from operations.celery.calls import (
    addresses,
    connections,
    publishing,
    receipts,
    refusals,
    routes,
    running,
)
from operations.celery.calls.message import Message
from operations.celery.calls.publishing import Ticket
from operations.celery.tasks import declaration, durability
from operations.formats.task_ids import task_id_of
from operations.observability import logs
from operations.running.dispatch.helper_threads import with_progress
from operations.store.accepting import deployments
from operations.store.database import Row
from operations.store.waiting import delivery, undeliverable
from sekali.conf import conf

log = logs.get_logger(__name__)

Connect = Callable[[Any], AbstractContextManager[Any]]


def confirming(app: Any) -> AbstractContextManager[Any]:
    return connections.new_producer(app, confirms=True)


class Producers(ExitStack):
    """A producer for each application, connected at its first use."""

    def __init__(self, connect: Connect = connections.kept_producer) -> None:
        super().__init__()
        self._connect = connect
        self._producers: dict[Any, Any] = {}

    def of(self, app: Any) -> Any:
        """Return the application's producer, or None while its broker is down."""
        if publishing.breaker_of(app).is_open:
            return None
        try:
            if app not in self._producers:
                self._producers[app] = self.enter_context(self._connect(app))
            publishing.connect(self._producers[app])
        except Exception as error:  # noqa: BLE001  (each transport has its own)
            publishing.breaker_of(app).failed()
            about = {"broker": addresses.address_of(app), "reason": refusals.reason(error)}
            log.warning("broker_unavailable", extra=about)
            return None
        return self._producers[app]

    def begin_to_confirm(self) -> bool:
        """Switch to producers with publisher confirms. Return False if those are already in use."""
        if self._connect is confirming:
            return False
        self.close()
        self._connect, self._producers = confirming, {}
        return True


def publish(
    ids: list[uuid.UUID], connect: Connect = connections.kept_producer, *, is_resent: bool = False
) -> None:
    """Publish these calls. A call that fails is marked as unsent, or becomes a dead letter."""
    unsent: dict[uuid.UUID, str] = {}
    with Producers(connect) as producers:
        for app, message, ticket in _read(ids, is_resent=is_resent):
            if not _try(app, producers, message, ticket):
                unsent[ticket.id] = message.queue
    if unsent:
        delivery.mark_unsent(unsent)


def send_probes(ids: list[uuid.UUID]) -> None:
    """Publish a probe, a message that runs nothing, in place of each call.

    A failure is only logged, because a later search finds the call lost again.
    """
    with Producers(confirming) as producers:
        for app, message, ticket in _read(ids, is_resent=True):
            try:
                if producer := producers.of(app):
                    about = ticket.id, ticket.kind, ticket.deployment
                    receipts.send_probe(app, producer, message, *about)
            except Exception as error:  # noqa: BLE001  (each transport has its own)
                report_failure(app, message.headers["task"], message.queue, error)


def _read(ids: list[uuid.UUID], *, is_resent: bool) -> Iterator[tuple[Any, Message, Ticket]]:
    """Yield the application, message and ticket of each call. An unreadable call is given up."""
    for row in with_progress(delivery.read_for_publishing(ids)):
        task = declaration.tasks[row["kind"]]
        try:
            message, ticket = message_of(task, row, is_resent=is_resent)
        except Exception as error:  # noqa: BLE001  (the payload may be anything)
            _give_up(row["id"], task.name, "UnreadableCall", f"It makes no message: {error!r}")
            continue
        # Update the row if the call's queue has changed, as after retry(queue=...).
        if message.queue and message.queue != row["queue"]:
            delivery.set_queue(ticket.id, message.queue)
        yield app_of(task, message.app, row["deployment"]), message, ticket


def _try(app: Any, producers: Producers, message: Message, ticket: Ticket) -> bool:
    """Try to publish a message. Return False if the caller must mark the call as unsent.

    True means that the call was published, has become a dead letter, or was postponed.
    """
    if message.queue in publishing.paused_queues(app) or not (producer := producers.of(app)):
        return False
    try:
        publishing.publish(app, producer, message, ticket)
        publishing.count(ticket.kind)
    except Exception as error:  # noqa: BLE001  (each transport has its own)
        # Try again with publisher confirms. Without them, RabbitMQ's error may be about an earlier
        # message.
        if not refusals.is_outage(error) and producers.begin_to_confirm():
            return _try(app, producers, message, ticket)
        task = message.headers["task"]
        if refusals.is_permanent(error):
            why = f"The broker refuses it for the queue {message.queue}: {refusals.reason(error)}"
            _give_up(ticket.id, task, "MessageRefused", why)
            return True
        report_failure(app, task, message.queue, error)
        if not refusals.is_outage(error):
            return False
        # Postpone this call, so that the others go first. Its message may be what breaks the
        # connection.
        delivery.mark_unsent({ticket.id: message.queue}, delay=conf.SEKALI_LOST_MESSAGE_AGE)
    return True


def report_failure(app: Any, task: str, queue: str, error: Exception) -> None:
    publishing.note_failure(app, queue, error)
    about = {"task": task, "queue": queue, "reason": refusals.reason(error)}
    if refusals.is_outage(error):
        log.warning("broker_unavailable", extra=about)
    else:
        log.warning("queue_refuses", extra=about)


def _give_up(id: uuid.UUID, task: str, error_type: str, why: str) -> None:
    log.error("message_not_published", extra={"operation_id": str(id), "task": task, "reason": why})
    undeliverable.give_up_sent(id, undeliverable.failure(error_type, why))


def next_message(task: Any, row: Row) -> Message:
    """Return the message for a call's next attempt, with its id and its route."""
    message = Message.stored(task, running.next_call(row["payload"], row["note"]))
    message.headers.setdefault("id", task_id_of(row["id"]))
    if route := missing_route(task, message.queue, message.options):
        message.queue, message.options = route["routing_key"], message.options | route
    return message


def message_of(task: Any, row: Row, *, is_resent: bool) -> tuple[Message, Ticket]:
    message = next_message(task, row)
    return message, Ticket(
        row["id"],
        sent=row["sent_at"].timestamp(),
        epoch=row["epoch"] or 0,
        route=publishing.route_of(message.queue, message.options.get("priority")),
        is_resent=is_resent,
        is_replay=row["is_replay"],
        kind=row["kind"],
        deployment=row["deployment"] or "",
    )


def missing_route(task: Any, queue: str, route: dict[str, Any]) -> dict[str, Any]:
    """Return the task's default route if the call has no route, and otherwise ``{}``.

    A call from a stored schedule has none, for example.
    """
    if queue or route.get("exchange"):
        return {}
    return {"exchange": "", "routing_key": routes.own_queue(task), "priority": task.priority}


def app_of(task: Any, name: str, deployment: str | None) -> Any:
    """Return the application whose broker gets a call.

    A ``shared_task`` is in every application.
    """
    own = durability.app_of(task)
    if not (others := [app for app in list(durability.applications) if app is not own]):
        return own
    names = deployments.with_synonyms({deployment or ""})
    return max(own, *others, key=lambda a: (a.main == name, addresses.deployment_of(a) in names))
