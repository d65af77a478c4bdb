"""Lets ``@leased`` use the lease that its job already holds as a resource."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Self

from locks.leases.backends.interface import Refused
from locks.leases.lease import Lease
from locks.leases.renewal import is_still_held, renew
from locks.leases.retry import retry_once


class _BorrowedLease(Lease):
    """A view of the job's lease. Only the job renews and releases that."""

    def __init__(self, own: Lease, *, fenced: bool) -> None:
        super().__init__(own.key, ttl=own.ttl, backend=own._backend, fenced=fenced)
        self._latest = self._shared = own._state

    def __enter__(self) -> Self:
        if self._fenced and not self._state.fence:
            self._add_fence()
        self.check()
        return self

    def __exit__(self, error_type: type[BaseException] | None, *rest: object) -> None:
        """Ask the store about the lease, since there is no release that would reveal its loss."""
        if error_type is None:
            with self._state.lock:
                is_still_held(self._state)
        super().__exit__(error_type, *rest)

    def _add_fence(self) -> None:
        """A resource's lease has no fence. The store adds one when its owner asks again."""
        state = self._state
        with state.lock:
            renew([state])  # asking again would hide that the store has lost it
            self.check()
            answer = retry_once(lambda: state.backend.acquire(state.claim, fenced=True, wait=0))
            if isinstance(answer, Refused):
                state.take_away()
            else:
                state.fence = answer.fence

    def stop_renewing(self) -> None:
        """Do nothing, since the job still needs the lease."""

    def release(self) -> bool:
        return self.held


@contextmanager
def borrowed_or(wanted: Lease, own: Lease | None, *, fenced: bool) -> Iterator[Lease]:
    """Yield the job's ``own`` lease if that is the ``wanted`` one, and otherwise ``wanted``.

    Only one function has it at a time, so that it still keeps the job's threads apart.
    """
    if not (
        own is not None
        and own.key == wanted.key
        and own._backend is wanted._backend
        and own.held
        and own._state.borrower.acquire(timeout=wanted.wait)
    ):
        yield wanted
        return
    try:
        yield _BorrowedLease(own, fenced=fenced)
    finally:
        own._state.borrower.release()
