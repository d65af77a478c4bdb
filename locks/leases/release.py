"""Releasing a lease in its store."""

from locks.leases import counters, keepers
from locks.leases.backends.interface import Backend, Release
from locks.leases.backends.selection import backend_for
from locks.leases.errors import LeaseUnavailable
from locks.leases.lease_state import LeaseState
from locks.leases.retry import retry_once
from sekali.name_templates import storable


def release(key: str, owner: str, *, backend: Backend | str | None = None) -> bool:
    """Release ``key`` if ``owner`` holds it, for example after the holder died.

    Returns whether ``owner`` held it. Raises :class:`LeaseUnavailable`.
    """
    store, key = backend_for(backend), storable(key)
    if (was_held := keepers.keep_by_owner(store, key, owner)) is not None:
        return was_held
    found, repeated = release_from(store, key, owner)
    return found is Release.DONE or (found is Release.ABSENT and repeated)


def release_now(state: LeaseState) -> bool:
    """Release a lease, and return whether it was still held. The caller holds its lock."""
    lost, in_time = state.lost, state.held
    try:
        found, repeated = release_from(state.backend, state.claim.key, state.claim.owner)
    except LeaseUnavailable:
        state.has_failed_release = True
        raise
    # If a retried release finds no lease, assume that the first try has released it.
    released_before = found is Release.ABSENT and in_time and (repeated or state.has_failed_release)
    if in_time and not released_before and found is not Release.DONE:
        state.take_away()
    state.found_at_release = found
    state.release()
    return not lost and (released_before or found is Release.DONE)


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
