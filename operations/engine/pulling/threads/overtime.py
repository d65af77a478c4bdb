"""Lets a thread's turn go on while nothing else needs the thread.

That saves the round trips to the broker with which a turn is passed on.
"""

import math
import time

from operations.definitions import Kind, registry
from operations.engine.pulling import TURN
from operations.engine.store.first_due import Fronts
from operations.store.database import patiently


class Overtime:
    """Knows which operations have due calls. The threads of a process share one answer."""

    def __init__(self) -> None:
        self._fronts = Fronts()
        self._due: set[str] = set()
        self._read_at = -math.inf

    def is_allowed(self, kind: Kind) -> bool:
        """Return whether no other operation has had a due call a moment ago."""
        if (now := time.monotonic()) > self._read_at + TURN:
            names = [each.name for each in registry.pulled_kinds()]
            self._due, self._read_at = set(patiently(lambda: self._fronts.due(names))), now
        return self._due <= {kind.name}
