"""A limit on the total time that one HTTP request waits for the cache.

A server that always responds just before the timeout never opens the circuit breaker, so every
cache call would be slow. Once a request has spent its time budget, it goes on without the cache.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from sekali.conf import conf

#: A request's time budget, as a multiple of ``CACHE_TIMEOUT``.
TIMEOUTS = 2

#: The seconds left in the budget. The value is None outside a request, where there is no limit.
_left: ContextVar[float | None] = ContextVar("locks_cache_budget", default=None)


@contextmanager
def one_request() -> Iterator[None]:
    """Limit the total time that the block waits for the cache."""
    with _left.set(TIMEOUTS * conf.CACHE_TIMEOUT):
        yield


@contextmanager
def refunded() -> Iterator[None]:
    """Don't count the block's calls. For polling, which has a time limit of its own."""
    left = _left.get()
    try:
        yield
    finally:
        _left.set(left)


def is_spent() -> bool:
    """Return whether the request has used up its budget and must do without the cache."""
    left = _left.get()
    return left is not None and left <= 0


def spend(seconds: float) -> None:
    """Subtract the duration of a cache call from the request's budget."""
    left = _left.get()
    if left is not None:
        _left.set(left - seconds)
