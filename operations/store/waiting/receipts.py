"""Stores and reads *receipts*, which show how far Celery workers have read each queue.

A receipt records the latest message of one queue and priority that a worker has received. From
that, the dispatcher can tell a lost message from one that is still waiting.
"""

import uuid
from collections.abc import Sequence
from typing import NamedTuple

from operations.store.accepting import deployments
from operations.store.database import execute, fetch_all


class Received(NamedTuple):
    """A message that a worker has received: its call's id, and where and when it was sent."""

    id: uuid.UUID
    deployment: str
    #: The message's queue and priority.
    route: str
    sent: float


#: Stores receipts, but ignores the messages of other services, which say nothing about this
#: database. Such a message's call has no row here, or a row that a worker has stored under its own
#: deployment. ``ORDER BY`` makes all workers lock the rows in the same order.
_WRITE = """
INSERT INTO operations_receipt AS receipt (receiver, deployment, line, sent_at)
SELECT %(receiver)s, deployment, line, LEAST(to_timestamp(sent), statement_timestamp())
FROM unnest(%(ids)s::uuid[], %(names)s::text[], %(routes)s::text[], %(sent)s::float8[])
    AS taken (id, deployment, line, sent)
WHERE EXISTS (
    SELECT FROM operations_operation AS o
    WHERE o.id = taken.id AND (o.deployment = NULLIF(taken.deployment, '')) IS NOT FALSE
)
ORDER BY deployment, line
ON CONFLICT (receiver, deployment, line) DO UPDATE SET sent_at = excluded.sent_at
WHERE receipt.sent_at < excluded.sent_at
"""


def write(receiver: str, messages: Sequence[Received]) -> None:
    """Store receipts for messages that a worker of the deployment ``receiver`` has received."""
    ids, names, routes, sent = map(list, zip(*messages, strict=True))
    columns = {"ids": ids, "names": names, "routes": routes, "sent": sent}
    execute(_WRITE, {"receiver": receiver, **columns})


_READ = """
WITH forgotten AS (
    DELETE FROM operations_receipt WHERE sent_at < statement_timestamp() - interval '30 days'
)
SELECT receiver, line, extract(epoch FROM max(sent_at))::float8 AS sent FROM operations_receipt
WHERE receiver = ANY(%(deployments)s::text[]) GROUP BY receiver, line
"""


def read() -> dict[tuple[str, str], float]:
    """Return the sending time of the latest message that this deployment's workers have received.

    The result has one timestamp for each receiver and route. Receipts older than 30 days are
    deleted on the way.
    """
    rows = fetch_all(_READ, deployments.parameters())
    return {(row["receiver"], row["line"]): row["sent"] for row in rows}
