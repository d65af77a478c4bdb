"""For a worker's ``--include``: a message blocks the event loop until ``$UNBLOCK`` exists."""

import os
from pathlib import Path

from celery import signals

from operations.celery.main import membership
from operations.observability import liveness
from tests.lab.waiting import wait_until

liveness.INTERVAL, membership.STALLED_AFTER = 0.1, 2


@signals.task_received.connect
def block(**_):
    wait_until(Path(os.environ["UNBLOCK"]).exists)
