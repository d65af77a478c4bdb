"""The leases that are held now, for operators."""

from locks.leases.backends.interface import Backend, HeldLease
from locks.leases.retry import retry_once
from sekali import lazy
from sekali.conf import conf

backend_for = lazy.function("locks.leases.backends.selection:backend_for")


def held_leases(backend: Backend | str | None = None) -> list[HeldLease]:
    """All leases that are held now, the oldest first. Raises :class:`locks.LeaseUnavailable`."""
    store = backend_for(backend)
    return retry_once(lambda: sorted(store.held(), key=lambda lease: -lease.age))


def is_old(lease: HeldLease) -> bool:
    """Whether it is held for longer than ``settings.LOCKS_OLD_AFTER`` seconds (default 300)."""
    return lease.age > conf.LOCKS_OLD_AFTER
