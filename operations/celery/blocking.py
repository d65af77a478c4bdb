"""Celery lets async code call ``delay()`` and read results, but Django refuses its queries."""

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import TypeVar

from django.db import connections

from operations.attempts import event_loop

T = TypeVar("T")

#: Seconds to wait for the thread of an attempt. It may itself be waiting for the blocked loop.
PATIENCE = 10


def query(function: Callable[[], T]) -> T:
    """Call the function. In an event loop, block it meanwhile, as Celery's own calls do."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        return _on_own_thread(function) if event_loop.is_current() else _on_new_thread(function)
    return function()


def _on_own_thread(function: Callable[[], T]) -> T:
    """The thread of an ``async def`` handler's attempt has its transaction and its tenant."""
    future = event_loop.submit(function)
    if not wait([future], PATIENCE).done and future.cancel():
        raise RuntimeError(
            "The thread of this attempt is busy. Use 'await sync_to_async(task.delay)(...)'."
        )
    return future.result()


def _on_new_thread(function: Callable[[], T]) -> T:
    def closing() -> T:
        try:
            return function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(contextvars.copy_context().run, closing).result()
