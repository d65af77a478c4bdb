"""A circuit breaker for a server that does not answer.

The call that notices the failure waits for the time-out. For a while no other call in this
process asks the server. Then one thread tries it for all. So a request waits for one time-out
at most, however many calls it makes. Other users of the same server, such as the rate limits
of the API, share the breaker.
"""

import os
import threading
import time
from collections.abc import Callable

from sekali.conf import conf


class Breaker:
    """After a failure, it stays open for ``open_time()`` seconds. Safe for threads."""

    def __init__(self, open_time: Callable[[], float]) -> None:
        self._open_time = open_time
        self._lock = threading.Lock()
        self._ask_again_at = 0.0

    @property
    def is_open(self) -> bool:
        """Whether the server must not be asked now. Only looks; see :meth:`may_ask`."""
        return bool(self._ask_again_at) and time.monotonic() < self._ask_again_at

    def may_ask(self) -> bool:
        """Whether the caller may ask the server. If so, it must report the outcome."""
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
        """The server did not answer."""
        self._ask_again_at = time.monotonic() + self._open_time()

    def succeeded(self) -> None:
        """The server answered."""
        if self._ask_again_at:
            self._ask_again_at = 0.0


_breakers: dict[tuple[str, str], Breaker] = {}

# At the fork, another thread of the parent may have held the lock of one.
os.register_at_fork(after_in_child=_breakers.clear)


def breaker_for(
    url: str, purpose: str = "cache", open_time: Callable[[], float] = lambda: conf.CACHE_REST
) -> Breaker:
    """The breaker of this process for the server at ``url``.

    Each purpose has its own, since a server that is too slow for the cache may do for the broker.
    """
    key = url, purpose
    return _breakers.get(key) or _breakers.setdefault(key, Breaker(open_time))
