"""What a worker has received. The dispatcher may be another process, so it goes to the database.

A receipt shows how far a queue has come, and that its worker belongs to the message's deployment.
A process that only makes delayed calls publishes nothing, so it sends an *introduction* if the
running workers do not know its spelling of the broker.
"""

import time
import uuid
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from operations.celery.calls import addresses, publishing
from operations.celery.calls.message import OWN, Message
from operations.celery.calls.publishing import Ticket
from operations.database import execute, fetch_all
from operations.states import deployments
from sekali.conf import conf

#: Seconds between two looks of a caller at whether it must introduce itself.
INTRODUCTION_INTERVAL = 60.0

#: A message without a row is that of another service, and says nothing about this database.
#: All workers write the same rows, so they do it in the same order.
_WRITE = """
INSERT INTO operations_receipt AS receipt (receiver, deployment, line, sent_at)
SELECT %(receiver)s, deployment, line, LEAST(to_timestamp(sent), statement_timestamp())
FROM unnest(%(ids)s::uuid[], %(names)s::text[], %(lines)s::text[], %(sent)s::float8[])
    AS taken (id, deployment, line, sent)
WHERE EXISTS (SELECT FROM operations_operation AS o WHERE o.id = taken.id)
ORDER BY deployment, line
ON CONFLICT (receiver, deployment, line) DO UPDATE SET sent_at = excluded.sent_at
WHERE receipt.sent_at < excluded.sent_at
"""
_READ = """
WITH forgotten AS (
    DELETE FROM operations_receipt WHERE sent_at < statement_timestamp() - interval '30 days'
)
SELECT receiver, line, extract(epoch FROM max(sent_at))::float8 AS sent FROM operations_receipt
WHERE receiver = ANY(%(deployments)s::text[]) GROUP BY receiver, line
"""


@dataclass
class _Memory:
    #: The latest ticket that is not written yet, by deployment and line.
    taken: dict[tuple[str, str], Ticket] = field(default_factory=dict)
    write_at: float = 0
    introduce_at: dict[str, float] = field(default_factory=dict)


_memory = _Memory()


def note(ticket: Ticket) -> None:
    """This worker has received a message. It makes no query."""
    key = str(ticket.deployment), str(ticket.line)
    if ticket.sent >= _memory.taken.get(key, ticket).sent:
        _memory.taken[key] = ticket


def write(app: Any) -> None:
    """Store what the application's worker has received, at most once for each search."""
    if not _memory.taken or time.monotonic() < _memory.write_at:
        return
    _memory.write_at = time.monotonic() + conf.SEKALI_LOST_MESSAGE_INTERVAL
    taken = _memory.taken.copy()
    columns = {
        "names": [name for name, _ in taken],
        "lines": [line for _, line in taken],
        "ids": [ticket.id for ticket in taken.values()],
        "sent": [ticket.sent for ticket in taken.values()],
    }
    execute(_WRITE, {"receiver": addresses.deployment_of(app), **columns})
    for key, ticket in taken.items():
        if _memory.taken.get(key) is ticket:
            del _memory.taken[key]


def read() -> dict[tuple[str, str], float]:
    """When the latest message was sent that our workers have taken, by receiver and line."""
    rows = fetch_all(_READ, deployments.parameters())
    return {(row["receiver"], row["line"]): row["sent"] for row in rows}


def needs_introduction(app: Any) -> bool:
    """Whether workers run, and none is known to be ours. It makes queries once a minute."""
    name, now = addresses.deployment_of(app), time.monotonic()
    if conf.SEKALI_DEPLOYMENT or now < _memory.introduce_at.get(name, 0):
        return False
    _memory.introduce_at[name] = now + INTRODUCTION_INTERVAL
    alive = deployments.with_workers()
    return bool(alive) and name not in alive


def introduce(app: Any, producer: Any, message: Message, id: uuid.UUID) -> None:
    """Tell the workers on the queue of a committed call which deployment it belongs to.

    A worker that knows no introductions runs a built-in task that does nothing.
    """
    headers, _, body, _ = app.amqp.as_task_v2(
        str(uuid.uuid4()), "celery.accumulate", ignore_result=True
    )
    headers[OWN] = {"introduces": str(id), "deployment": addresses.deployment_of(app)}
    route = {"exchange": "", "routing_key": message.queue, "declare": message.declare}
    publishing.send(producer, body, headers=headers, serializer=app.conf.task_serializer, **route)


def note_introduction(headers: Any) -> bool:
    """Return whether the message is an introduction, which needs only to be acknowledged."""
    with suppress(KeyError, TypeError, ValueError, AttributeError):
        id, name = uuid.UUID(headers[OWN]["introduces"]), headers[OWN]["deployment"]
        note(Ticket(id, time.time(), 0, "", deployment=name))
        return True
    return False
