"""Connections to the lease server, with short timeouts and no retries."""

import math
from typing import Any

from redis.exceptions import RedisError, ResponseError
from redis.exceptions import TimeoutError as RedisTimeout

from locks.connections import Argument, Command, send
from locks.leases.errors import LeaseUnavailable
from locks.lua_script import LuaScript
from locks.sentinel import place_of
from locks.shared_pool import shared_pool
from sekali.conf import conf


def server_for(ttl: float | None = None) -> "Server":
    """Return the server at ``settings.LOCKS_URL``, with a timeout that suits this TTL.

    The timeout is ``settings.LOCKS_TIMEOUT`` (seconds), halved until it is at most a quarter of the
    TTL. Halving keeps the number of distinct timeouts small, however many TTLs there are.
    """
    timeout = conf.LOCKS_TIMEOUT
    while ttl is not None and timeout > ttl / 4:
        timeout /= 2
    return Server(conf.LOCKS_URL, timeout)


class Server:
    """A thread-safe client of the lease server, which waits ``timeout`` seconds for a reply."""

    def __init__(self, url: str, timeout: float) -> None:
        self._url, self._timeout = url, timeout

    def run(self, script: LuaScript, keys: list[str], arguments: list[str | int]) -> Any:
        """Run a Lua script by its hash, with a second round trip if the server doesn't know it.

        Raises :class:`LeaseUnavailable`.
        """
        return self.call(*script.command(keys, *arguments))

    def call(self, *command: Argument, blocks: float = 0) -> Any:
        """Run one command. The server may delay the answer by up to ``blocks`` seconds."""
        (answer,) = self.pipeline([command], blocks=blocks)
        if isinstance(answer, ResponseError):
            raise LeaseUnavailable(f"The lease server refused: {answer}", answered=True) from answer
        return answer

    def pipeline(self, commands: list[Command], blocks: float = 0) -> list[Any]:
        """Run commands in one round trip. If one fails, its answer is the error."""
        # Round the blocking time up to a power of two, since ``shared_pool()`` keeps an object for
        # each distinct timeout.
        blocks = blocks and 2 ** math.ceil(math.log2(max(blocks, 1)))
        pool = shared_pool(self._url, self._timeout + blocks, self._timeout, blocking=bool(blocks))
        try:
            return send(pool, commands)
        except RedisTimeout as error:
            raise LeaseUnavailable("The lease server did not respond in time.") from error
        except (RedisError, OSError) as error:
            why = f"The lease server {place_of(self._url)} cannot be reached: {error}"
            raise LeaseUnavailable(why) from error
