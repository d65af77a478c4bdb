"""What a worker has received. The dispatcher may be another process, so it goes to the database.

A receipt shows how far a queue has come, and that its worker belongs to the message's deployment.
If only the broker knows a call's queue, the receipt names the call's kind instead.

A process that only makes delayed calls publishes nothing, so it sends a probe message if the
running workers do not know its spelling of the broker.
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
from operations.states import deployments, receipts
from sekali.conf import conf

#: Seconds between two checks of a caller whether it must send a probe.
PROBE_INTERVAL = 60.0


@dataclass
class _Memory:
    #: The latest ticket that is not written yet, by deployment and route.
    taken: dict[tuple[str, str], Ticket] = field(default_factory=dict)
    write_at: float = 0
    probe_at: dict[str, float] = field(default_factory=dict)


_memory = _Memory()


def note(ticket: Ticket) -> None:
    """Remember, without a query, that this worker has received a message."""
    route = str(ticket.route)
    key = str(ticket.deployment), f"{ticket.kind}{route}" if route.startswith(" ") else route
    if ticket.sent >= _memory.taken.get(key, ticket).sent:
        _memory.taken[key] = ticket


def write(app: Any) -> bool:
    """Store what the application's worker has received, at most once for each search.

    :returns: whether there was anything to store now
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
    """Whether workers run, and none is known to be ours. It makes queries once a minute."""
    name, now = addresses.deployment_of(app), time.monotonic()
    if conf.SEKALI_DEPLOYMENT or now < _memory.probe_at.get(name, 0):
        return False
    _memory.probe_at[name] = now + PROBE_INTERVAL
    alive = deployments.with_workers()
    return bool(alive) and name not in alive


def send_probe(
    app: Any, producer: Any, call: Message, id: uuid.UUID, kind: str, deployment: str | None
) -> None:
    """Ask the workers of a committed call for a receipt, which names its deployment.

    The probe has the call's route and custom headers, since the broker may route by any of them.
    A worker that knows no probes runs a built-in task that does nothing.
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
    """Return whether the message is a probe, which needs only to be acknowledged."""
    with suppress(KeyError, TypeError, ValueError, AttributeError):
        id, name = uuid.UUID(headers[OWN]["introduces"]), headers[OWN]["deployment"]
        # Without a priority it overtakes nothing. The database gives it its own time.
        note(Ticket(id, math.inf, 0, f"{headers[OWN].get('queue', '')} ", deployment=name))
        return True
    return False
