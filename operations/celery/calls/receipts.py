"""Stores *receipts*, which record the latest message that a worker has received from a queue.

The dispatcher, which may be another process, reads them from the database. A receipt shows how far
a queue has been read, and that the worker belongs to the message's deployment. If only the broker
knows a call's queue, the receipt names the call's task instead.

A process that makes only delayed calls publishes nothing, and so causes no receipt. If the running
workers do not know its spelling of the broker's URL, it sends a *probe*, a message that runs
nothing.
"""

import math
import time
import uuid
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from operations.celery.calls import addresses, publishing
from operations.celery.calls.message import OWN, Message
from operations.celery.calls.publishing import Ticket
from operations.store.accepting import deployments
from operations.store.waiting import receipts
from sekali.conf import conf


@dataclass
class _Memory:
    #: Sekali's header of the newest message that this worker has received, kept until :func:`write`
    #: records it in the database. The key is the deployment, and the queue with its priority.
    taken: dict[tuple[str, str], Ticket] = field(default_factory=dict)
    write_at: float = 0
    probes: deployments.Probes = field(default_factory=deployments.Probes)


_memory = _Memory()


def note(ticket: Ticket) -> None:
    """Remember, without a query, that this worker has received a message."""
    route = str(ticket.route)
    key = str(ticket.deployment), f"{ticket.kind}{route}" if route.startswith(" ") else route
    if ticket.sent >= _memory.taken.get(key, ticket).sent:
        _memory.taken[key] = ticket


def write(app: Any) -> bool:
    """Store this worker's new receipts, at most once in ``SEKALI_LOST_MESSAGE_INTERVAL``.

    :returns: whether anything was stored
    """
    if not _memory.taken or time.monotonic() < _memory.write_at:
        return False
    _memory.write_at = time.monotonic() + conf.SEKALI_LOST_MESSAGE_INTERVAL
    taken = _memory.taken.copy()
    received = [receipts.Received(each.id, *key, each.sent) for key, each in taken.items()]
    receipts.write(addresses.deployment_of(app), received)
    for key, ticket in taken.items():
        if _memory.taken.get(key) is ticket:
            del _memory.taken[key]
    return True


def needs_probe(app: Any) -> bool:
    return _memory.probes.is_needed(addresses.deployment_of(app))


def send_probe(
    app: Any, producer: Any, call: Message, id: uuid.UUID, kind: str, deployment: str | None
) -> None:
    """Send a probe to a committed call's queue, to get a receipt for the call's deployment.

    The probe has the call's route and custom headers, since the broker may route by any of them. A
    worker that knows no probes runs a built-in task that does nothing.
    """
    headers, _, body, _ = app.amqp.as_task_v2(
        str(uuid.uuid4()), "celery.accumulate", ignore_result=True
    )
    own = {"introduces": str(id), "deployment": deployment or "", "queue": call.queue or kind}
    options = {name: call.options.get(name) or "" for name in ("exchange", "routing_key")}
    options |= {"headers": call.headers | headers | {OWN: own}, "declare": call.declare}
    probe = Message.of(app, body, options | {"serializer": app.conf.task_serializer}, call.queue)
    publishing.send_message(app, producer, probe)


def note_probe(headers: Any) -> bool:
    """If the message is a probe, note its receipt and return True. A probe is only acknowledged."""
    with suppress(KeyError, TypeError, ValueError, AttributeError):
        id, name = uuid.UUID(headers[OWN]["introduces"]), headers[OWN]["deployment"]
        # The probe's receipt has no priority, so it makes no earlier message count as lost. The
        # database replaces the infinite time by its own.
        note(Ticket(id, math.inf, 0, f"{headers[OWN].get('queue', '')} ", deployment=name))
        return True
    return False
