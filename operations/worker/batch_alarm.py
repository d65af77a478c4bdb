"""Wakes a worker when a batch has waited for ``batch_wait``.

The dispatcher does that too, but only in its next round. So an alarm may be lost with its process.
"""

import math
import threading
import time
import uuid

from operations.broker import after_commit
from operations.kinds import Kind
from operations.states.messages import Envelope

#: Seconds by which two readings of the same moment may differ.
TOLERANCE = 0.01


class Alarm:
    """Only the earliest time counts: the worker that it wakes finds the next one."""

    def __init__(self, kind: Kind) -> None:
        self._kind, self._at = kind, -math.inf
        self._timer: threading.Timer | None = None

    def set(self, item: uuid.UUID, at: float) -> None:
        now = time.monotonic()
        if self._timer and now < self._at:
            if self._at < at + TOLERANCE:
                return
            self._timer.cancel()
        wake_up = Envelope(item, self._kind.name)
        self._at, self._timer = at, threading.Timer(at - now, after_commit.publish, [wake_up])
        self._timer.daemon = True
        self._timer.start()
