"""What a store of leases must be able to do.

A backend remembers nothing about a lease: ``locks.Lease`` does. Each method is one attempt,
and the caller may repeat it, so a second call must not change the store again. Every method
raises :class:`locks.LeaseUnavailable` when the store does not answer.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol


@dataclass(frozen=True, slots=True)
class Claim:
    """A request of one owner for one key. ``ttl`` is in seconds."""

    key: str
    owner: str
    ttl: float


@dataclass(frozen=True, slots=True)
class Granted:
    """The claim has the key. ``fence`` is 0 when no fence was requested."""

    fence: int


@dataclass(frozen=True, slots=True)
class Refused:
    """Another owner has the key, for ``remaining`` seconds unless it renews the lease.

    ``waiting``: number of owners that wait for the key, as far as the store counts them.
    ``holder``: the token of that other owner; empty if the store does not tell.
    """

    remaining: float
    waiting: int
    holder: str = ""


class Release(Enum):
    """What a release found."""

    DONE = "the owner had the key, and it is free now"
    ABSENT = "nobody had the key"
    FOREIGN = "another owner has the key"


@dataclass(frozen=True, slots=True)
class HeldLease:
    """A lease as the store knows it, for operators. ``age`` and ``remaining`` in seconds."""

    key: str
    owner: str
    host: str
    pid: int
    process: str
    fence: int
    age: float
    remaining: float


class Backend(Protocol):
    def acquire(self, claim: Claim, *, fenced: bool, wait: float) -> Granted | Refused:
        """Take the key if it is free or if the owner of the claim has it already.

        :param fenced: whether the lease gets a fence
        :param wait: how many seconds the caller will wait after a refusal; 0 removes it from
            the list of waiters
        """

    def renew(self, claims: Sequence[Claim]) -> list[bool]:
        """Start the TTL again. Returns for each claim whether its owner still had the key."""

    def release(self, key: str, owner: str) -> Release:
        """Free the key if ``owner`` has it, and wake up one waiter."""

    def wait(self, claim: Claim, refused: Refused, seconds: float) -> None:
        """Return when it makes sense to try again, after about ``seconds`` at most."""

    def stop_waiting(self, claim: Claim) -> None:
        """Remove the claim from the list of waiters."""

    def held(self) -> Iterator[HeldLease]:
        """All leases that are held now, in any order."""

    def counts(self) -> dict[str, int]:
        """The counters (``leases/counters.py``) that all processes have sent."""
