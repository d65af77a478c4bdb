"""Counters of what the cache does, such as hits and misses, for each entry.

A process adds up its counts in memory, and sends them along with another command to the cache
server, about once a second. So counting costs no round trip, and a killed process loses only its
last second.
"""

import time
from collections.abc import Mapping
from typing import Literal, cast

from locks.unsent_counts import UnsentCounts

Name = Literal[
    "hit",  # values found fresh in the cache
    "stale",  # values served after their TTL, while another reader loaded them or a load failed
    "miss",  # values that were not in the cache
    "bypassed",  # values read from the source inside a transaction or a load, or with memory://
    "unavailable",  # values read from the source because the cache did not respond
    "read",  # calls that looked for values in the cache
    "read_us",  # total time of those calls, microseconds
    "waited",  # reads that waited for the load of another reader
    "waited_us",  # total time of those waits, microseconds
    "load",  # loads from the source: calls of a loader
    "load_us",  # total time of those loads, microseconds
    "load_error",  # loads that raised an error
    "overloaded",  # loads that did not start because too many others were running
    "filled",  # loaded values that were stored
    "rejected",  # loaded values not stored: invalidated meanwhile, too late, or no response
    "invalidated",  # keys deleted after a commit
    "invalidation_failed",  # keys whose deletion after the commit failed and is retried later
    "reapplied",  # keys deleted again by invalidation_records.apply_due()
    "audited",  # cached values compared with the source
    "mismatched",  # cached values that were wrong; they were deleted
    "unverified",  # audited values whose difference or error SEKALI_MIDDLEWARE might explain
]

#: The minimum interval at which a process normally sends its counts, in seconds.
INTERVAL = 1.0
#: The periodic audit skips an entry whose average load takes more microseconds than this.
SLOW_LOAD_US = 500_000


class _UnsentCounts(UnsentCounts[tuple[str, str]]):
    """The counts that this process has yet to send, by ``(entry name, counter name)``."""

    def _reset(self) -> None:
        super()._reset()
        self._send_at = time.monotonic() + INTERVAL

    def make_due(self) -> None:
        self._send_at = time.monotonic()

    def take_due(self) -> dict[tuple[str, str], int]:
        if time.monotonic() < self._send_at:
            return {}
        taken = self.take()
        if taken:
            self._send_at = time.monotonic() + INTERVAL
        return taken


_unsent = _UnsentCounts()


def add(entry: str, counts: Mapping[Name, int]) -> None:
    _unsent.add({(entry, name): amount for name, amount in counts.items()})


def add_load(entry: str, microseconds: int) -> None:
    """Count one call of an entry's loader, with its duration.

    After a slow load, the counts are sent with the next command, which stores the value. The audit
    then knows to skip the slow entry by the time it can find that value.
    """
    add(entry, {"load": 1, "load_us": microseconds})
    if microseconds > SLOW_LOAD_US:
        make_due()


def make_due() -> None:
    """Send the counts with the next command."""
    _unsent.make_due()


def take_due() -> dict[str, int]:
    """Remove and return the unsent counts if it is time to send them, or else return ``{}``.

    The caller sends the counts, and passes them to :func:`give_back` if sending fails.
    """
    taken = _unsent.take_due()
    return _by_field(taken) if taken else {}


def give_back(taken: Mapping[str, int]) -> None:
    for field, amount in taken.items():
        entry, _, name = field.partition(":")
        add(entry, {cast("Name", name): amount})


def unsent() -> dict[str, int]:
    """Return the counts that this process hasn't sent yet, as in ``{"product:hit": 3}``."""
    return _by_field(_unsent.read())


def _by_field(counts: Mapping[tuple[str, str], int]) -> dict[str, int]:
    return {f"{entry}:{name}": amount for (entry, name), amount in counts.items() if amount}
