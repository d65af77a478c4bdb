"""Celery lets async code call ``delay()`` and read results, but Django refuses its queries."""

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from django.db import connections

T = TypeVar("T")


def query(function: Callable[[], T]) -> T:
    """Call the function. In an event loop, block it meanwhile, as Celery's own calls do."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(contextvars.copy_context().run, _closing, function).result()
    return function()


def _closing(function: Callable[[], T]) -> T:
    try:
        return function()
    finally:
        connections.close_all()
