"""Logs the calls that wait for a deployment which is not running.

Such calls remain when a project sets or changes ``SEKALI_DEPLOYMENT``. This process doesn't take
them over, because only a person can tell a renamed deployment from a copied database.
"""

import math
import time

from operations.observability import logs
from operations.store.accepting import deployments
from operations.store.controls import workers

log = logs.get_logger(__name__)

#: Seconds between two searches, and between two warnings about the same deployment.
INTERVAL, REPEAT = 30, 600


class StrandedCalls:
    """Warns of waiting calls, at most once in ``REPEAT`` seconds for each deployment."""

    def __init__(self) -> None:
        self._warned_at: dict[str, float] = {}

    def report(self) -> None:
        """Log ``calls_of_another_deployment`` for each absent deployment that has waiting calls.

        A process that sends no Celery calls itself logs nothing.
        """
        others = deployments.foreign(deployments.COUNTED) if deployments.applications else []
        running = workers.running_deployments() if others else set()
        now = time.monotonic()
        for name, number in others:
            if name not in running and now >= self._warned_at.get(name, -math.inf) + REPEAT:
                self._warned_at[name] = now
                fields = {"deployment": name, "waiting": number, "remedy": deployments.REMEDY}
                log.warning("calls_of_another_deployment", extra=fields)
