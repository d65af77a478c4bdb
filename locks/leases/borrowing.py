"""Lets a block share a lease that its own thread or job already holds.

Whoever has taken that lease renews and releases it.
"""

from contextlib import suppress

from locks.leases import blocks, jobs
from locks.leases.backends.interface import Backend, Refused
from locks.leases.blocks import Block
from locks.leases.errors import LeaseError
from locks.leases.lease_state import LeaseState
from locks.leases.renewal import is_still_held, renew
from locks.leases.retry import retry_once


def from_enclosing_block(key: str, backend: Backend) -> Block | None:
    """Begin a block under the lease of a block that surrounds it."""
    state = blocks.enclosing(key, backend)
    return None if state is None else blocks.begin(state, is_shared=True)


def from_resource(key: str, backend: Backend, *, wait: float, even_if_lost: bool) -> Block | None:
    """Begin a block under the lease of the job's resource.

    Only one block has it at a time, so that it still keeps the job's threads apart.
    """
    job = jobs.current.get()
    lease = job.resource_lease if job else None
    if lease is None or lease.key != key or lease._backend is not backend:
        return None
    state: LeaseState = lease._state
    if state.foreign or not (state.held or (even_if_lost and state.lost)):
        return None
    block = blocks.begin(state, is_shared=True, wait=wait)
    if block.is_outermost:
        return block
    blocks.end(block)
    return None


def from_returned_function(key: str, backend: Backend, *, needs_fence: bool) -> Block | None:
    """Begin a block under a lease that the job's function has left held for the commit.

    A hook such as ``on_success`` runs in between, and must not wait for its own job.
    """
    job = jobs.current.get()
    kept = job.kept_leases.get(key) if job and not job.entered else None
    if kept is None or not kept.held or kept._backend is not backend:
        return None
    if needs_fence and not kept._state.fence:
        return None
    return blocks.begin(kept._state, is_shared=True)


def add_fence(state: LeaseState) -> None:
    """Get a fence for a lease that has none. The store adds one when its owner asks again."""
    with state.lock:
        if state.held:
            renew([state])  # asking again would hide that the store has lost it
        if not state.held:
            return
        answer = retry_once(lambda: state.backend.acquire(state.claim, fenced=True, wait=0))
        if isinstance(answer, Refused):
            state.take_away()
        else:
            state.fence = answer.fence


def notice_loss(state: LeaseState) -> None:
    """Ask the store about the lease, since a shared block has no release that reveals a loss."""
    # PostgreSQL's backend refuses a call inside a transaction. The clock then decides.
    with state.lock, suppress(LeaseError):
        is_still_held(state)
