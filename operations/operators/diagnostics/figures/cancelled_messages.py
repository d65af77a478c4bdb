"""The messages of cancelled Celery calls, which stay in the broker until a worker drops them."""

import shlex
from contextlib import suppress

from operations.celery.calls import connections
from operations.celery.tasks import declaration, durability
from operations.definitions import registry
from operations.operators.diagnostics import command_lines
from operations.store.accepting import deployments
from operations.store.database import Row, fetch_all

#: The most cancelled calls that are read. The newest are chosen, because their messages are the
#: last to leave the broker.
COUNTED = 10_000
#: Seconds for which a page waits for the broker.
TIMEOUT = 1.0

#: Counts, by queue, the cancelled calls whose message may still be in the broker. A message has
#: left if it has led to a claim, or if a worker has received a later one.
_NOT_RECEIVED = f"""
WITH cancelled AS (
    SELECT kind, queue, deployment, sent_at, started_at, payload FROM operations_operation
    WHERE finished_at IS NOT NULL AND state = 'cancelled' ORDER BY id DESC LIMIT {COUNTED}
)
SELECT queue, min(kind) AS kind, count(*) AS number,
    (SELECT count(*) FROM cancelled) = {COUNTED} AS may_be_more
FROM cancelled AS o
WHERE kind = ANY(%(kinds)s::text[]) AND queue <> '' AND {deployments.IS_OURS}
  AND sent_at > COALESCE(started_at, '-infinity') AND NOT EXISTS (
    SELECT FROM operations_receipt AS receipt
    WHERE receiver = ANY(%(deployments)s::text[]) AND receipt.sent_at >= o.sent_at
      AND line = o.queue || ' ' || COALESCE(payload #>> '{{celery,delivery_info,priority}}', '0')
  )
GROUP BY queue ORDER BY queue
"""


def by_queue() -> list[Row]:
    """Estimate the messages of cancelled calls in each queue.

    The broker is asked for a queue's length only if the database suggests that there are some.
    """
    kinds = [kind.name for kind in registry.kinds() if kind.task]
    parameters = {"kinds": kinds, **deployments.parameters()}
    rows = fetch_all(_NOT_RECEIVED, parameters, indexed=True) if kinds else []
    with suppress(Exception):  # transports raise different errors; doctor reports the outage
        for row in rows:
            if (length := _length(row["queue"], row["kind"])) <= row["number"]:
                row.update(number=length, may_be_more=False)
        return [row | {"purge": _purge_command(row["queue"])} for row in rows if row["number"]]
    return []


def _purge_command(queue: str) -> str:
    return command_lines.celery_command(f"purge --queues {shlex.quote(queue)}")


def _length(queue: str, kind: str) -> int:
    """Return the queue's length in the broker, since a purge leaves no trace in the database."""
    app = durability.app_of(declaration.tasks[kind])
    with connections.new_producer(app, timeout=TIMEOUT) as producer:
        return connections.state_of(app, producer, queue).length
