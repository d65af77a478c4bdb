"""Counts what went wrong in one run of a scenario."""

from collections import Counter
from typing import NamedTuple


class Harm(NamedTuple):
    #: Effects that were asked for and never happened, such as mails or entries.
    lost: int = 0
    #: Effects that happened more often than they were asked for.
    repeated: int = 0
    #: Calls and requests that didn't succeed, including calls that vanished with their worker.
    failed: int = 0
    #: Reads that gave a value from before a finished change.
    stale: int = 0

    def exceeds(self, other):
        """Return whether any count is higher. Less of one harm doesn't make up for another."""
        return any(own > others for own, others in zip(self, other, strict=True))

    def is_less_than(self, other):
        return self != other and not self.exceeds(other)


def harm_of(site, *, wanted=(), happened=(), stale=0):
    """Compare the effects that happened with the wanted ones. All calls must have ended."""
    assert not site.open_calls()
    wanted, happened = Counter(wanted), Counter(happened)
    assert happened.keys() <= wanted.keys()
    return Harm(
        lost=(wanted - happened).total(),
        repeated=(happened - wanted).total(),
        failed=site.failed_calls() + len(site.failed_requests),
        stale=stale,
    )
