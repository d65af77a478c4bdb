"""Sends commands to a Valkey or Redis server, without waiting between retries."""

from collections.abc import Sequence
from typing import Any

import redis
from redis.exceptions import NoScriptError, ReadOnlyError, RedisError

from locks.lua_script import with_text

Argument = str | bytes | int | float
Command = tuple[Argument, ...]


def send(pool: redis.ConnectionPool, commands: Sequence[Command]) -> list[Any]:
    """Run commands in one round trip, and return the unparsed reply or the error of each.

    If the server doesn't know a Lua script's hash, a second round trip sends the script's source.

    :raises RedisError: the server did not respond, or has become a replica
    """
    replies = _send(pool, commands)
    if unknown := [at for at, reply in enumerate(replies) if isinstance(reply, NoScriptError)]:
        repeated = _send(pool, [with_text(commands[at]) for at in unknown])
        for at, reply in zip(unknown, repeated, strict=True):
            replies[at] = reply
    return replies


def send_or_reconnect(pool: redis.ConnectionPool, commands: Sequence[Command]) -> list[Any]:
    """Call :func:`send`, and try once more on a new connection if that fails.

    The new connection finds a restarted server or a new primary. A timeout is not retried, so that
    the caller waits for only one.
    """
    try:
        return send(pool, commands)
    except redis.TimeoutError:
        raise
    except RedisError:
        return send(pool, commands)


def _send(pool: redis.ConnectionPool, commands: Sequence[Command]) -> list[Any]:
    try:
        replies = _replies(pool, commands)
        for reply in replies:
            if isinstance(reply, ReadOnlyError):
                raise reply
    except RedisError:
        # Close the idle connections too. They lead to the same server, and each would cost another
        # timeout.
        pool.disconnect(inuse_connections=False)
        raise
    return replies


def _replies(pool: Any, commands: Sequence[Command]) -> list[Any]:
    # A cache hit takes the shorter way that Sekali's own pools offer.
    if len(commands) == 1 and commands[0][0] == "MGET" and hasattr(pool, "call"):
        return [pool.call(commands[0])]
    pipeline = redis.client.Pipeline(pool, {}, transaction=False, shard_hint=None)
    for command in commands:
        pipeline.execute_command(*command)  # type: ignore[no-untyped-call]
    return pipeline.execute(raise_on_error=False)
