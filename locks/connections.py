"""Commands to a Valkey or Redis server, with short time-outs and no waiting between retries."""

from collections.abc import Sequence
from typing import Any

import redis
from redis.exceptions import NoScriptError, ReadOnlyError, RedisError

from locks.lua_script import with_text
from sekali.deprecated import aliases

__getattr__ = aliases(__name__)

Argument = str | bytes | int | float
Command = tuple[Argument, ...]


def send(pool: redis.ConnectionPool, commands: Sequence[Command]) -> list[Any]:
    """Run commands in one round trip, and return the unparsed reply or the error of each.

    Scripts that the server does not have yet are repeated with their text, in a second one.

    Raises:
        RedisError: The server did not respond, or has become a replica.
    """
    replies = _send(pool, commands)
    if unknown := [at for at, reply in enumerate(replies) if isinstance(reply, NoScriptError)]:
        repeated = _send(pool, [with_text(commands[at]) for at in unknown])
        for at, reply in zip(unknown, repeated, strict=True):
            replies[at] = reply
    return replies


def send_or_reconnect(pool: redis.ConnectionPool, commands: Sequence[Command]) -> list[Any]:
    """:func:`send`, once more on a new connection, which finds a restarted server or a new primary.

    A silent server is not asked again, so that the caller waits for only one time-out.
    """
    try:
        return send(pool, commands)
    except redis.TimeoutError:
        raise
    except RedisError:
        return send(pool, commands)


def _send(pool: redis.ConnectionPool, commands: Sequence[Command]) -> list[Any]:
    pipeline = redis.client.Pipeline(pool, {}, transaction=False, shard_hint=None)
    for command in commands:
        pipeline.execute_command(*command)  # type: ignore[no-untyped-call]
    try:
        replies: list[Any] = pipeline.execute(raise_on_error=False)
        for reply in replies:
            if isinstance(reply, ReadOnlyError):
                raise reply
    except RedisError:
        # The idle connections lead to the same server, and each would cost another time-out.
        pool.disconnect(inuse_connections=False)
        raise
    return replies
