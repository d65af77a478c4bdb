"""Runs queries for a caller that may be in an event loop.

Celery lets async code call ``delay()`` and read results, but Django refuses its queries.
"""

import os
import time
from collections.abc import Callable
from concurrent.futures import wait
from typing import TypeVar

from django.db import connection

from locks.leases import side_thread
from operations.attempts import awaiting, event_loop
from operations.database import forks
from operations.middleware import chain

T = TypeVar("T")

#: Seconds to wait for the thread of an attempt. It may itself be waiting for the blocked loop.
PATIENCE = 10
#: Seconds to wait for Django's pool. Its connections may belong to requests of the blocked loop.
_FOR_POOL = 0.005


def query(function: Callable[[], T]) -> T:
    """Call the function. In an event loop, block it meanwhile, as Celery's own calls do."""
    if not side_thread.has_event_loop() or _has_transaction_in_loop():
        with forks.avoiding_inherited():
            return function()
    if event_loop.is_current():
        return _on_own_thread(function)
    return _on_new_thread(function)


def _has_transaction_in_loop() -> bool:
    """Whether the caller has opened a transaction beside its event loop, as a notebook may.

    Another thread would have another connection, and commit a call before that transaction.
    """
    return bool(os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE")) and connection.in_atomic_block


def _on_new_thread(function: Callable[[], T]) -> T:
    def run() -> T:
        with forks.avoiding_full_pool(_FOR_POOL):
            return function()

    return side_thread.start(run).result()


def _on_own_thread(function: Callable[[], T]) -> T:
    """Call the function on the thread of an ``async def`` handler's attempt, if possible.

    That thread has the attempt's transaction and its tenant.
    """
    future, attempt = event_loop.submit(function), awaiting.current.get()
    until = time.monotonic() + PATIENCE
    while not wait([future], 0.01).done:
        if attempt and attempt.is_thread_taken and future.cancel():
            # That step waits for the loop, and its transaction is not this caller's.
            with chain.inheriting(attempt.row.captured, attempt.row.scope):
                return _on_new_thread(function)
        if time.monotonic() > until and future.cancel():
            raise RuntimeError(
                "The thread of this attempt is busy. Use 'await sync_to_async(task.delay)(...)'."
            )
    return future.result()
