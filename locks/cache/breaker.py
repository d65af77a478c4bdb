"""A circuit breaker for a server that doesn't respond.

The first call after the server fails waits for the timeout, and opens the breaker. For a while, no
other call in this process contacts the server. Then one thread tries again on behalf of all. A
request therefore waits for at most one timeout of each breaker, however many calls it makes. The
cache's reads share a breaker with the API's rate limits, and its deletions have their own.
"""

import os
import threading
import time
from collections.abc import Callable

from sekali.conf import conf


class Breaker:
    """A thread-safe breaker that stays open for ``open_time()`` seconds after a failure."""

    def __init__(self, open_time: Callable[[], float]) -> None:
        self._open_time = open_time
        self._lock = threading.Lock()
        self._ask_again_at = 0.0

    @property
    def is_open(self) -> bool:
        """Whether calls must skip the server now. Unlike :meth:`may_ask`, this changes nothing."""
        return bool(self._ask_again_at) and time.monotonic() < self._ask_again_at

    @property
    def is_closed(self) -> bool:
        """Whether the server has responded since its last failure."""
        return not self._ask_again_at

    def may_ask(self) -> bool:
        """Return whether the caller may contact the server.

        If so, the caller must then call :meth:`succeeded` or :meth:`failed`.
        """
        if not self._ask_again_at:
            return True
        with self._lock:
            now = time.monotonic()
            if now < self._ask_again_at:
                return False
            if self._ask_again_at:
                self._ask_again_at = now + self._open_time()
            return True

    def failed(self) -> None:
        """Open the breaker, because the server didn't respond."""
        self._ask_again_at = time.monotonic() + self._open_time()

    def succeeded(self) -> None:
        """Close the breaker, because the server responded."""
        if self._ask_again_at:
            self._ask_again_at = 0.0


_breakers: dict[tuple[str, str], Breaker] = {}

# A forked child starts with new breakers, because another thread of the parent may have held a
# breaker's lock at the fork.
os.register_at_fork(after_in_child=_breakers.clear)


def breaker_for(
    url: str, purpose: str = "cache", open_time: Callable[[], float] = lambda: conf.CACHE_REST
) -> Breaker:
    """Return this process's breaker for the server at ``url``.

    Each purpose has its own breaker, because a server that is too slow for the cache may still be
    fast enough as a broker.
    """
    key = url, purpose
    return _breakers.get(key) or _breakers.setdefault(key, Breaker(open_time))
