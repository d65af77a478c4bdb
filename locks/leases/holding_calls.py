"""Names the stored call that holds a lease."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from django.db.models import Model

from locks.leases.backends.interface import HeldLease


class HoldingCall(NamedTuple):
    """The name of a task or operation, and its call's row, of which only the id is loaded."""

    name: str
    row: Model


#: Set by ``operations``, which ``locks`` must not import.
find: Callable[[Sequence[HeldLease]], dict[str, HoldingCall]] | None = None


def calls_of(leases: Sequence[HeldLease]) -> dict[str, HoldingCall]:
    """Return the calls that hold these leases, by owner token. Other holders are left out."""
    return find(leases) if find and leases else {}
