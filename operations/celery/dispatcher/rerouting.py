"""Moves overdue calls out of queues that no worker reads, after their task's route was corrected.

The message in the old queue stays there. It is harmless, like any second message of a call.
"""

import time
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
    """Checks one batch of one unread queue at a time.

    The queues take turns, and each goes on behind its last batch, so that calls which must stay
    hide no others. A queue keeps its turn while whole batches move.
    """

    def __init__(self) -> None:
        self._after: dict[str, datetime | None] = {}
        self._checked_at: dict[str, float] = {}

    def move(self, kinds: list[str], unread: list[str], with_workers: set[str]) -> int:
        """Move the calls whose task's present queue has a worker, and return how many."""
        checked = min(unread, key=lambda queue: self._checked_at.get(queue, 0))
        rows = delivery.find_overdue(kinds, BATCH, [checked], self._after.get(checked))
        moved = Counter(
            (declaration.tasks[row["kind"]].name, row["queue"], queue)
            for row, queue in _with_present_queues(rows)
            if queue in with_workers and delivery.reroute(row, queue)
        )
        if not moved:
            times = sorted(row["due_at"] for row in rows)
            self._after[checked] = times[BATCH - 1] if len(times) >= BATCH else None
        if moved.total() < BATCH:
            self._checked_at[checked] = time.monotonic()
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
