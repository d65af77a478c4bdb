"""Jobs that harm the process they run in. On threads, that process has other jobs too."""

import random
import time
from dataclasses import dataclass

from django.db import Error, connection

from operations.definitions import registry
from operations.engine.enqueueing import Enqueuer
from tests.lab.waiting import wait_until

#: What the threads of each process share.
CONNECTIONS = 3
#: The label of the jobs that kill their process in every attempt.
CULPRIT = "always crashes"


@dataclass
class BadJobs:
    """Its public methods are the faults.

    :param children: so many jobs may go to a worker without threads, so each fault has more
    """

    children: int
    random: random.Random

    def threads_stuck(self) -> None:
        """They ignore the soft limit, and try to commit after the hard one."""
        _enqueue("scripted.hasty", [{"script": ["swallow:8", "ok"]}] * (self.children + 1))
        time.sleep(8)

    def pool_exhausted(self) -> None:
        """Atomic jobs wait for a connection, while the claims of others must be renewed."""
        fill_the_pools(self.children + 16)
        time.sleep(6)

    def locks_around_queries(self) -> None:
        _enqueue("scripted.split", [{"script": ["locked"]}] * (self.children + 16))
        time.sleep(3)

    def job_always_crashes(self) -> None:
        """Among neighbours that are slow enough to be there each time."""
        neighbours = [{"script": ["sleep:1.5"]}] * (self.children + 4)
        _enqueue("scripted.local", [*neighbours, {"script": ["kill"], "label": CULPRIT}])
        time.sleep(5)


def fill_the_pools(jobs: int) -> None:
    _enqueue("scripted.local", [{"script": ["sleep:1.5"]}] * jobs)


def _enqueue(kind: str, payloads: list[dict[str, object]]) -> None:
    enqueuer = Enqueuer(registry.get(kind)).using(priority=1)

    def is_enqueued() -> bool:
        try:
            enqueuer.enqueue_many(payloads)
        except Error:  # another fault is under way
            connection.close()
            return False
        return True

    wait_until(is_enqueued)
