"""The ``with`` blocks and ``@leased`` functions that are running in this process.

They tell whether code is inside a block that holds a lease. A lease from ``acquire()`` has no
block, so no other code can share it.
"""

import asyncio
import threading
from contextvars import ContextVar
from dataclasses import dataclass
from typing import NamedTuple

from locks.leases import jobs, side_thread
from locks.leases.lease_state import LeaseState


class Runner(NamedTuple):
    """Who runs a block: a thread, in the attempt of a job and in an asyncio task, if any."""

    thread: object
    job: object
    task: object


@dataclass(eq=False)
class Block:
    state: LeaseState
    runner: Runner
    #: Other code has taken the lease, and will release it.
    is_shared: bool
    #: It holds ``state.borrower``, as the outermost block under a lease does.
    is_outermost: bool


#: ``async with`` does its work on a side thread, and sets this to the runner that waits for it.
on_behalf_of: ContextVar[Runner | None] = ContextVar("lease_runner", default=None)

#: The keys are the open blocks, in the order in which they began.
_open: dict[Block, None] = {}
_thread = threading.local()


def current_runner() -> Runner:
    if runner := on_behalf_of.get():
        return runner
    # A number may be reused, and ``_thread`` is older than a late patch by gevent, so take both.
    thread = threading.get_ident(), vars(_thread).setdefault("token", object())
    task = asyncio.current_task() if side_thread.has_event_loop() else None
    return Runner(thread, jobs.current.get(), task)


def begin(state: LeaseState, *, is_shared: bool, wait: float = 0) -> Block:
    """Open a block.

    :param wait: seconds to wait for the end of the other blocks under this lease
    """
    is_outermost = state.borrower.acquire(timeout=wait)
    block = Block(state, current_runner(), is_shared, is_outermost)
    _open[block] = None
    return block


def end(block: Block) -> None:
    del _open[block]
    if block.is_outermost:
        block.state.borrower.release()


def enclosing(key: str, backend: object) -> LeaseState | None:
    """Return the lease on ``key`` of a block that surrounds the caller. It may be lost."""
    here = current_runner()
    for block in reversed(_open.copy()):
        state, runner = block.state, block.runner
        if state.claim.key != key or state.backend is not backend:
            continue
        if runner.thread != here.thread or runner.job is not here.job:
            continue
        if state.released or state.foreign:
            continue
        # A block around an event loop surrounds all its tasks, but only one may be inside.
        return state if runner.task in (None, here.task) else None
    return None
