"""Rate limits for each API user, counted in Valkey with at most one round trip per request.

The limits fail open: when Valkey does not answer, every request passes. The limits share a circuit
breaker with the cache on that server, so a request waits for one timeout and not for two.
"""

import math
import threading
import time
from functools import cache
from typing import NamedTuple

from redis.exceptions import ReadOnlyError, RedisError, ResponseError
from rest_framework.request import Request
from rest_framework.throttling import BaseThrottle

from locks.cache import budget
from locks.cache.breaker import breaker_for
from locks.shared_pool import shared_client
from operations.http.clients import user_id_of
from operations.observability import logs
from sekali import tenants
from sekali.conf import conf
from sekali.in_memory import is_in_memory

log = logs.get_logger(__name__)

#: Count requests. KEYS[1] is the counter, ARGV[1] the window in ms, ARGV[2] their number.
#: Returns the requests in this window and the ms until it ends. A window begins with its first
#: request.
_COUNT = """
local count = redis.call('INCRBY', KEYS[1], ARGV[2])
local left = redis.call('PTTL', KEYS[1])
if left < 0 then
    redis.call('PEXPIRE', KEYS[1], ARGV[1])
    left = tonumber(ARGV[1])
end
return {count, left}
"""


class Counters:
    """The request counters on one server."""

    def __init__(self, url: str, timeout: float) -> None:
        self._url = url
        self._client = shared_client(url, timeout)
        self._count = self._client.register_script(_COUNT)

    def count(self, key: str, window: float, number: int = 1) -> tuple[int, float] | None:
        """Count requests.

        :param window: seconds
        :param number: how many requests
        :returns: the requests in this window and the seconds until it ends; None when the server
            cannot count
        """
        breaker = breaker_for(self._url)
        if budget.is_spent() or not breaker.may_ask():
            return None
        began = time.monotonic()
        try:
            count, left = self._count(keys=[key], args=[math.ceil(window * 1000), number])
        except ResponseError as error:
            # The server is full or has become a replica. It did respond, so report a success to the
            # circuit breaker, and the cache can keep using the server.
            log.warning("rate_limit_not_counted", extra={"reason": str(error)})
            breaker.succeeded()
            if isinstance(error, ReadOnlyError):
                # Drop the idle connections, since only a new connection finds the new primary.
                self._client.connection_pool.disconnect(inuse_connections=False)
            return None
        except (RedisError, OSError) as error:
            log.warning("rate_limits_suspended", extra={"server": self._url, "reason": str(error)})
            breaker.failed()
            return None
        finally:
            budget.spend(time.monotonic() - began)
        breaker.succeeded()
        return int(count), int(left) / 1000


class ProcessCounters:
    """The request counters of this process alone, for a project without a Redis server."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        #: For each key, the number of requests in its current time window, and when that window
        #: ends on the monotonic clock.
        self._windows: dict[str, tuple[int, float]] = {}

    def count(self, key: str, window: float, number: int = 1) -> tuple[int, float]:
        """See :meth:`Counters.count`."""
        with self._lock:
            now = time.monotonic()
            count, end = self._windows.get(key, (0, now))
            if end <= now:
                count, end = 0, now + window
            self._windows[key] = count + number, end
            return count + number, end - now


def count_write(owner: object, kind: str) -> float | None:
    """Count a write. Return the seconds to wait when the owner is over the limit, else None."""
    return _count(f"sekali:limit:write:{_named(owner)}:{kind}", conf.SEKALI_RATE_LIMIT)


def count_read(owner: int) -> float | None:
    """Count a read. Return the seconds to wait when the owner is over the limit, else None."""
    return _count(f"sekali:limit:read:{_named(owner)}", conf.SEKALI_READ_RATE_LIMIT)


def _named(owner: object) -> object:
    """Add the schema to a user's id, if that id names another person in each schema."""
    schema = tenants.schema()
    return f"{schema}/{owner}" if schema and tenants.have_own_users() else owner


class ReadLimit(BaseThrottle):
    """A DRF throttle for each user's GET, HEAD and OPTIONS requests, counted across all views.

    Other methods pass, because the views limit those with :func:`count_write`.
    """

    _wait: float | None = None

    def allow_request(self, request: Request, _view: object) -> bool:
        is_read = request.method in ("GET", "HEAD", "OPTIONS")
        if not is_read or (owner := user_id_of(request, request.user)) is None:
            return True
        self._wait = count_read(owner)
        return self._wait is None

    def wait(self) -> float | None:
        return self._wait


class Share(NamedTuple):
    """The requests that this process has allowed, but not yet added to the server's counter.

    :param uncounted: how many such requests there are
    :param most: the number at which they are sent to the server
    :param end: the end of the window, by the monotonic clock
    """

    uncounted: int
    most: int
    end: float


#: The unsent counts, by the counter's key. A process sends a hundredth of the limit at once, so
#: that most requests need no round trip. Each further process may exceed the limit by that much.
_shares: dict[str, Share] = {}
_SHARES_LIMIT = 10_000


def _count(key: str, limit: int) -> float | None:
    share, now = _shares.get(key), time.monotonic()
    if share is None or now >= share.end:
        share = Share(0, max(1, limit // 100), now + conf.SEKALI_RATE_WINDOW)
    # There is no lock here, so simultaneous threads may make the count slightly wrong.
    number = share.uncounted + 1
    if number < share.most:
        if len(_shares) >= _SHARES_LIMIT:
            _shares.clear()
        _shares[key] = share._replace(uncounted=number)
        return None
    # Reset the share before the round trip, so that other threads don't send these requests too.
    _shares[key] = share._replace(uncounted=0)
    counted = _counters(conf.CACHE_URL, conf.CACHE_TIMEOUT).count(
        key, conf.SEKALI_RATE_WINDOW, number
    )
    if counted is None:
        return None
    count, seconds = counted
    # Keep the requests that other threads have added during the round trip to the server.
    uncounted = _shares.get(key, Share(0, 0, 0)).uncounted
    _shares[key] = Share(uncounted, max(1, min(limit // 100, limit - count)), now + seconds)
    return seconds if count > limit else None


@cache
def _counters(url: str, timeout: float) -> Counters | ProcessCounters:
    return Counters(url, timeout) if url and not is_in_memory(url) else ProcessCounters()
