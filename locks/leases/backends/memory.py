"""Leases in the memory of one process, for ``memory://``. They need no database either."""

import itertools
import os
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from locks.leases import boot_clock, process_identity
from locks.leases.backends.interface import Claim, Granted, HeldLease, Refused, Release
from sekali.current_test import RunningTest, current_test


@dataclass
class _Holder:
    owner: str
    since: float
    until: float = 0
    fence: int = 0
    test: RunningTest | None = field(default_factory=current_test)

    @property
    def remaining(self) -> float:
        # A lease ends with the test that took it. One that was taken for several tests stays.
        if self.test and not self.test.is_shared and current_test() not in (None, self.test):
            return 0
        return max(0, self.until - boot_clock.now())


class MemoryBackend:
    """See :class:`locks.leases.backends.interface.Backend`."""

    def __init__(self) -> None:
        self._fences = itertools.count(1)
        self._reset()
        # A forked child would never see its parent release a lease.
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._changed = threading.Condition()
        self._holders: dict[str, _Holder] = {}

    def _holder_of(self, key: str) -> _Holder | None:
        holder = self._holders.get(key)
        return holder if holder and holder.remaining else None

    def acquire(self, claim: Claim, *, fenced: bool, wait: float) -> Granted | Refused:  # noqa: ARG002
        with self._changed:
            holder = self._holder_of(claim.key) or _Holder(claim.owner, boot_clock.now())
            if holder.owner != claim.owner:
                return Refused(holder.remaining, waiting=0, holder=holder.owner)
            if fenced and not holder.fence:
                holder.fence = next(self._fences)
            holder.until = boot_clock.now() + claim.ttl
            self._holders[claim.key] = holder
            return Granted(holder.fence, since=holder.since)

    def renew(self, claims: Sequence[Claim]) -> list[bool]:
        return [self._renew(claim) for claim in claims]

    def _renew(self, claim: Claim) -> bool:
        with self._changed:
            holder = self._holder_of(claim.key)
            if holder is None or holder.owner != claim.owner:
                return False
            holder.until = boot_clock.now() + claim.ttl
            return True

    def change_owner(self, claim: Claim, owner: str) -> bool:
        with self._changed:
            holder = self._holder_of(claim.key)
            if holder is None or holder.owner not in (claim.owner, owner):
                return False
            holder.owner = owner
            return True

    def release(self, key: str, owner: str) -> Release:
        with self._changed:
            holder = self._holder_of(key)
            if holder and holder.owner != owner:
                return Release.FOREIGN
            self._holders.pop(key, None)
            self._changed.notify_all()
            return Release.DONE if holder else Release.ABSENT

    def wait(self, claim: Claim, refused: Refused, seconds: float) -> None:  # noqa: ARG002
        with self._changed:
            if holder := self._holder_of(claim.key):
                self._changed.wait(min(seconds, holder.remaining))

    def stop_waiting(self, claim: Claim) -> None:
        """Nothing to do: this backend has no list of waiters."""

    def held(self) -> Iterator[HeldLease]:
        who = process_identity.HOST, os.getpid(), process_identity.process_name()
        for key, holder in self._holders.copy().items():
            if remaining := holder.remaining:
                age = boot_clock.now() - holder.since
                yield HeldLease(key, holder.owner, *who, holder.fence, age, remaining)

    def counts(self) -> dict[str, int]:
        """Return no counters. With this backend, all counts stay in ``leases/counters.py``."""
        return {}
