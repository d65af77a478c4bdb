"""Moves overdue calls out of queues that no worker reads, after their task's route was corrected.

The message in the old queue stays there. It is harmless, like any second message of a call.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime

from operations.celery.calls import running
from operations.celery.tasks import declaration, renewal
from operations.observability import logs
from operations.running.dispatch.helper_threads import with_progress
from operations.store.database import Row
from operations.store.waiting import delivery

log = logs.get_logger(__name__)

#: How many calls of one queue and priority are checked at a time.
BATCH = 200


class Rerouting:
    """Goes through the unread queues in batches, so that calls which must stay hide no others."""

    _after: datetime | None = None

    def move(self, kinds: list[str], unread: list[str], with_workers: set[str]) -> int:
        """Move the calls whose task's present queue has a worker, and return how many."""
        rows = delivery.find_overdue(kinds, BATCH, unread, self._after)
        moved = Counter(
            (declaration.tasks[row["kind"]].name, row["queue"], queue)
            for row, queue in _with_present_queues(rows)
            if queue in with_workers and delivery.reroute(row, queue)
        )
        if not moved:
            times = sorted(row["due_at"] for row in rows)
            self._after = times[BATCH - 1] if len(times) >= BATCH else None
        for (task, old, new), count in moved.items():
            reason = f"No worker reads the queue {old}, and the task's queue is now {new}."
            log.warning("calls_rerouted", extra={"task": task, "count": count, "reason": reason})
        return moved.total()


def _with_present_queues(rows: list[Row]) -> Iterator[tuple[Row, str]]:
    for row in with_progress(delivery.read_for_publishing([row["id"] for row in rows])):
        task, queue = declaration.tasks[row["kind"]], None
        # If the project's router fails, the call stays, and ``doctor`` goes on reporting its queue.
        with suppress(Exception):
            call = running.next_call(row["payload"], row["note"])
            queue = renewal.present_queue(task, call, row["deployment"])
        if queue:
            yield row, queue
