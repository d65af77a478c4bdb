"""Keeps a request's leases until the transaction that stores its idempotency key has ended.

An ordinary view's writes have committed by the time it releases a lease. With an idempotency key,
the whole view runs in one transaction, so the next holder would read old rows. Therefore the lease
only appears released to the view, while the store keeps it until the commit.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from django.core.signals import request_finished
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from locks.leases import keepers
from locks.leases.backends.interface import Claim
from locks.leases.errors import LeaseLost, LeaseUnavailable
from locks.leases.lease_state import LeaseState
from locks.leases.renewal import is_still_held, keep_renewed, stop_renewing
from locks.transactions import commit_hooks, is_in_own_block, run_last_hook_after_invalidations
from sekali import lazy
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)
release_from = lazy.function("locks.leases.release:release_from")


class RequestLeases:
    """The leases of one request; see :class:`locks.leases.keepers.Keeper`."""

    def __init__(self) -> None:
        self.is_open = True
        self._db = connections[DEFAULT_DB_ALIAS]
        #: The view's acquisitions, by backend, key and owner.
        self._taken: dict[tuple[int, str, str], LeaseState] = {}
        #: The leases that the view has released, but that stay held in their store until the
        #: transaction ends, by backend and key.
        self._kept: dict[tuple[int, str], LeaseState] = {}
        #: The leases that must still be held at the commit: those in ``_kept``, and those that the
        #: view has released and then acquired again.
        self._needed: list[LeaseState] = []

    def before_acquire(self, state: LeaseState) -> None:
        place = id(state.backend), state.claim.key
        self._taken[*place, state.claim.owner] = state
        state.keeper = self
        if (kept := self._kept.pop(place, None)) is None:
            return
        with kept.lock:
            if is_still_held(kept):
                state.claim = Claim(kept.claim.key, kept.claim.owner, state.claim.ttl)
                self._taken[*place, state.claim.owner] = state
                self._needed.append(state)
                kept.hand_over()
        stop_renewing(kept)

    def keep(self, backend: object, key: str, owner: str) -> bool | None:
        state = self._taken.get((id(backend), key, owner))
        if state is None or not (self.is_open and self._db.in_atomic_block):
            return None
        if state.is_handed_over:
            return False
        if not is_still_held(state):
            return None
        kept = self._kept[id(backend), key] = state.copy()
        state.hand_over()
        self._needed.append(kept)
        keep_renewed(kept)
        return True

    def confirm(self) -> None:
        """Check that the kept leases are still held, and release them after the commit.

        Call this method last in the transaction.

        :raises LeaseLost: a kept lease has ended, so the caller must roll back
        """
        if not self._needed:
            self.is_open = False
            return
        for state in self._needed:
            with state.lock:
                if not (state.is_handed_over or is_still_held(state)):
                    key, reason = state.claim.key, state.why_not_held()
                    raise LeaseLost(f"The lease on {key!r} ended before the commit: {reason}.")
        # Release right after the cache invalidations, so that the next holder reads no stale value.
        # The remaining on_commit callbacks follow, since one may send a call that needs the lease.
        transaction.on_commit(self.release)
        run_last_hook_after_invalidations(self._db)

    def release(self) -> None:
        """Really release the leases whose release was postponed until the transaction's end."""
        self._close()
        while self._kept:
            _, kept = self._kept.popitem()
            with kept.lock:
                kept.release()
            key = kept.claim.key
            try:
                release_from(kept.backend, key, kept.claim.owner)
            except LeaseUnavailable as error:  # the store drops the lease at the end of its TTL
                log.warning("lease_not_released", extra={"resource": key, "reason": str(error)})

    def end(self) -> None:
        """Release the kept leases, unless an outer transaction has yet to commit.

        That is the case with ``ATOMIC_REQUESTS``. Its commit, or else the end of the request, then
        releases the leases.
        """
        self._close()
        if not self._kept:
            return
        db = self._db
        if is_in_own_block(db) and any(hook[1] == self.release for hook in commit_hooks(db)):
            _awaiting_commit.request = self
            request_finished.connect(_release_after_rollback)
        else:
            self.release()

    def _close(self) -> None:
        self.is_open = False
        for kept in self._kept.values():
            stop_renewing(kept)


@contextmanager
def keyed_request() -> Iterator[RequestLeases]:
    """Postpone the release of leases during a request that has an idempotency key.

    Put this context manager around the request's ``atomic()`` block.
    """
    request = RequestLeases()
    token = keepers.current.set(request)
    try:
        yield request
    finally:
        try:
            request.end()
        finally:
            keepers.current.reset(token)


_awaiting_commit = threading.local()


def _release_after_rollback(**_: object) -> None:
    """Release the leases that still wait for a commit when the request finishes.

    Django has no callback for a rollback, so ``request_finished`` serves as one.
    """
    if request := vars(_awaiting_commit).pop("request", None):
        request.release()
