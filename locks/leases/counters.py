"""Counters of what happens to leases.

A process adds them up and sends them with its next call to the lease server. So counting
costs no round trip, and a killed process loses only its last counts. The Postgres backend
does not store counters: there they stay in the process.
"""

from typing import Literal

from locks.unsent_counts import UnsentCounts

Name = Literal[
    "acquired",  # acquires that succeeded
    "refused",  # acquires that failed because of another holder, after the wait if any
    "unavailable",  # acquires and renewals to which the store did not respond
    "waited",  # acquires that had to wait
    "waited_ms",  # total time of those waits, in milliseconds
    "lost_expired",  # leases that expired while they were in use
    "lost_taken",  # leases that were gone or had another owner before their TTL ended
    "release_failed",  # releases to which the store did not respond
    "release_mismatched",  # releases that found another owner
    "stale_write",  # fenced updates that changed no row, as after a newer holder's write
]

unsent: UnsentCounts[str] = UnsentCounts()


def add(name: Name, amount: int = 1) -> None:
    unsent.add({name: amount})
