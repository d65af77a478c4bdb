"""What a lease needs to know about the request that keeps it until a commit.

:func:`locks.leases.requests.keyed_request` sets :data:`current`.
"""

from contextvars import ContextVar
from typing import Any, Protocol


class Keeper(Protocol):
    """Postpones the release of leases. Each ``state`` is a ``LeaseState``."""

    #: Whether its transaction has yet to end.
    is_open: bool

    def before_acquire(self, state: Any) -> None:
        """Note an acquisition. If its lease is being kept, give it the owner that the store has."""

    def keep(self, backend: object, key: str, owner: str) -> bool | None:
        """Take over a lease in place of its release, and return whether ``owner`` held it.

        None means that the caller must release it in the store.
        """


current: ContextVar[Keeper | None] = ContextVar("keeper", default=None)


def open_keeper() -> Keeper | None:
    """Return the keeper of this request, unless its transaction has ended."""
    keeper = current.get()
    return keeper if keeper is not None and keeper.is_open else None
