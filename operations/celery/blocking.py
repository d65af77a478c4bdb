"""Celery lets async code call ``delay()`` and read results, but Django refuses its queries."""

from collections.abc import Callable
from concurrent.futures import wait
from typing import TypeVar

from locks.leases import side_thread
from operations.attempts import awaiting, event_loop
from operations.middleware import chain

T = TypeVar("T")

#: Seconds to wait for the thread of an attempt. It may itself be waiting for the blocked loop.
PATIENCE = 10


def query(function: Callable[[], T]) -> T:
    """Call the function. In an event loop, block it meanwhile, as Celery's own calls do."""
    if not side_thread.has_event_loop():
        return function()
    if not event_loop.is_current():
        return side_thread.start(function).result()
    if (attempt := awaiting.current.get()) and attempt.is_thread_taken:
        # That step waits for the loop, and its transaction is not this caller's.
        with chain.inheriting(attempt.row.captured, attempt.row.scope):
            return side_thread.start(function).result()
    return _on_own_thread(function)


def _on_own_thread(function: Callable[[], T]) -> T:
    """The thread of an ``async def`` handler's attempt has its transaction and its tenant."""
    future = event_loop.submit(function)
    if not wait([future], PATIENCE).done and future.cancel():
        raise RuntimeError(
            "The thread of this attempt is busy. Use 'await sync_to_async(task.delay)(...)'."
        )
    return future.result()
