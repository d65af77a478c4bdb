"""The lease around one call of a ``@leased`` function."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Self

from locks.leases import borrowing, keepers
from locks.leases.backends.interface import Release
from locks.leases.lease import Lease, state_of


class FunctionLease(Lease):
    """A lease that shares that of the call's ``resource``, even without ``reentrant``.

    :param is_passed: whether the function gets the lease, and so can read a fence
    """

    def __init__(self, key: str, *, is_passed: bool, **options: Any) -> None:
        super().__init__(key, **options)
        self._shares_resource = True
        self._needs_shared_fence = self._fenced and is_passed

    @contextmanager
    def kept_by(self, keeper: keepers.Keeper) -> Iterator[Self]:
        """Like ``with``, but stay held until the keeper's transaction has ended."""
        self.__enter__()
        try:
            yield self
        finally:
            state, block = self._state, self._innermost_block()
            self._end_block()
            keeper.need(state, asks_store=self._until_commit)
            if block and not block.is_shared and state.may_be_stored:
                others = keepers.of_open_transactions() if state.until_commit else []
                keepers.hold(state, [keeper, *others])
        # Raise LeaseLost only after a real loss, and not if the function has released the lease.
        if self.lost:
            self.check()

    def had_no_other_holder(self, resource_lease: Lease | None) -> bool:
        """After the lease's loss, return whether nobody else has held the key meanwhile."""
        state = self._state
        if state.foreign:
            return False
        if resource_lease and resource_lease.owner == self.owner:
            # The attempt may have replaced the lost lease, and releases only the new one.
            state = state_of(resource_lease)
            return not state.follows_other_holder if state.released else borrowing.regain(state)
        if state is self._shared:
            return borrowing.regain(state)
        if state.found_at_release is not Release.ABSENT:
            # A lease expires a little later in the store than by the holder's clock.
            return state.has_expired and state.found_at_release is Release.DONE
        try:
            return borrowing.regain(state)  # only a grant tells about the previous holder
        finally:
            self._release_or_log()
