"""Wakes a worker when an incomplete batch has waited for ``batch_wait``.

The dispatcher does that too, but only in its next round. So an alarm that is lost with its process
only delays the batch.
"""

import math
import threading
import time
import uuid

from operations.calling.broker import waking
from operations.definitions import Kind
from operations.store.waiting.messages import Envelope

#: Alarm times that are less than this many seconds apart count as the same time.
TOLERANCE = 0.01


class Alarm:
    """A timer that publishes a wake-up message for the batches of one operation.

    Only the earliest time is kept, because the worker that is woken then finds the next one.
    """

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
        self._at, self._timer = at, threading.Timer(at - now, waking.wake, [[wake_up]])
        self._timer.daemon = True
        self._timer.start()
