"""Releasing a lease in its store."""

from locks.leases import counters, keepers
from locks.leases.backends.interface import Backend, Release
from locks.leases.backends.selection import backend_for
from locks.leases.errors import LeaseUnavailable
from locks.leases.retry import retry_once


def release(key: str, owner: str, *, backend: Backend | str | None = None) -> bool:
    """Release ``key`` if ``owner`` holds it, for example after the holder died.

    Returns whether ``owner`` held it. Raises :class:`LeaseUnavailable`.
    """
    store = backend_for(backend)
    if (was_held := keepers.keep_by_owner(store, key, owner)) is not None:
        return was_held
    found, repeated = release_from(store, key, owner)
    return found is Release.DONE or (found is Release.ABSENT and repeated)


def release_from(backend: Backend, key: str, owner: str) -> tuple[Release, bool]:
    """Release ``key`` in ``backend``. Return the outcome, and whether a retry was needed."""
    tries = 0

    def call() -> Release:
        nonlocal tries
        tries += 1
        return backend.release(key, owner)

    try:
        found = retry_once(call)
    except LeaseUnavailable:
        counters.add("release_failed")
        raise
    if found is Release.FOREIGN:
        counters.add("release_mismatched")
    return found, tries > 1
