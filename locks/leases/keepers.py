"""The interface through which a request keeps its leases until its transaction ends.

:func:`locks.leases.requests.keyed_request` sets :data:`current`.
"""

from contextvars import ContextVar
from typing import Any, Protocol


class Keeper(Protocol):
    """Postpones the release of leases. Each ``state`` is a ``LeaseState``."""

    #: Whether the request's transaction is still open.
    is_open: bool

    def before_acquire(self, state: Any) -> None:
        """Note that ``state`` is about to be acquired.

        If the request still keeps a lease on that key, give ``state`` the kept lease's owner token,
        so that the store grants it.
        """

    def keep(self, backend: object, key: str, owner: str) -> bool | None:
        """Postpone a lease's release, and return whether ``owner`` held the lease.

        None means that the lease is not kept, so the caller must release it in the store.
        """


current: ContextVar[Keeper | None] = ContextVar("keeper", default=None)


def open_keeper() -> Keeper | None:
    """Return the object that keeps this request's leases until its transaction ends.

    Return None if there is no such object, or if that transaction has already ended.
    """
    keeper = current.get()
    return keeper if keeper is not None and keeper.is_open else None
