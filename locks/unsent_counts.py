"""Counts that a process collects, to send along with its next command to a server."""

import os
import threading
from collections import Counter
from collections.abc import Mapping


class UnsentCounts[Key]:
    """Adds up numbers by key. Safe for threads.

    A forked child starts with no counts, because the parent sends its own.
    """

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        # A new lock: at the fork, another thread of the parent may have held the old one.
        self._lock = threading.Lock()
        self._counts: Counter[Key] = Counter()

    def add(self, counts: Mapping[Key, int]) -> None:
        with self._lock:
            mine = self._counts
            for key, amount in counts.items():  # Counter.update takes five times as long
                mine[key] += amount

    def take(self) -> Counter[Key]:
        """Return all counts and reset them. The caller adds them back if sending fails."""
        with self._lock:
            taken, self._counts = self._counts, Counter()
        return taken

    def read(self) -> dict[Key, int]:
        with self._lock:
            return dict(self._counts)
