"""Connections to a Valkey or Redis server, or to the master that sentinels name.

``sentinel://[:PASSWORD@]HOST:PORT/DATABASE?master_name=NAME`` is the address of a sentinel. Others
follow after semicolons. With ``sentinels://`` they and their servers speak TLS. Each new connection
asks them for the master, so it finds the one that a failover has chosen. The options
``sentinel_username`` and ``sentinel_password`` are for sentinels that require a login.
"""

from inspect import signature
from typing import Any, Self
from urllib.parse import urlsplit

import redis
from redis.connection import ConnectionPool, SSLConnection, parse_url
from redis.sentinel import Sentinel, SentinelConnectionPool

from sekali.conf import conf
from sekali.redis_urls import completed, uses_tls

_PORT = 26379
_MASTER = "mymaster"
#: Options of a connection to the master that are also used for the sentinels.
_SHARED = ("socket_", "ssl", "retry")
_ONLY_TCP = ("socket_keepalive", "socket_connect_timeout")
#: Replies have the same form in every version, and a new connection needs no extra round trips.
_DEFAULTS = {
    name: value
    for name, value in {"protocol": 2, "driver_info": None}.items()
    if name in signature(redis.Redis.__init__).parameters
}


class MasterPool(SentinelConnectionPool):
    """Connections to the master. It can be the ``CONNECTION_POOL_CLASS`` of django-redis."""

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        parts = [
            parse_url(part.replace("sentinel", "redis", 1))  # type: ignore[no-untyped-call]
            for part in url.split(";")
        ]
        addresses = [(part.pop("host"), part.pop("port", _PORT)) for part in parts]
        for part in parts:
            options = {**part, **options}
        if options.pop("connection_class", None) is SSLConnection:
            options["ssl"] = True
        # What is not given for the sentinels is the same as for the master.
        shared = {name: value for name, value in options.items() if name.startswith(_SHARED)}
        for name in ("username", "password"):
            if login := options.pop(f"sentinel_{name}", None):
                shared[name] = login
        sentinels = Sentinel(addresses, sentinel_kwargs=options.pop("sentinel_kwargs", shared))  # type: ignore[no-untyped-call]
        return cls(options.pop("master_name", _MASTER), sentinels, **options)


def place_of(url: str) -> str:
    """Hosts and ports of an address, without the password, for lines of a log."""
    if url.startswith("unix"):
        return urlsplit(url).path
    return ", ".join(urlsplit(part).netloc.rpartition("@")[2] for part in url.split(";"))


def pool_for(url: str, **options: Any) -> ConnectionPool:
    """A pool for either form of address. ``options`` are passed to redis-py."""
    url, options = completed(url, conf), _DEFAULTS | options
    if url.startswith("unix"):
        options = {name: value for name, value in options.items() if name not in _ONLY_TCP}
    if uses_tls(url) or options.get("ssl"):
        # Without a first round trip, redis-py takes TLS session tickets for an unread reply.
        options.pop("driver_info", None)
    if url.startswith("sentinel"):
        return MasterPool.from_url(url, **options)
    return ConnectionPool.from_url(url, **options)


def client_for(url: str, **options: Any) -> "redis.Redis":
    """A client for either form of address. ``options`` are passed to redis-py."""
    client = redis.Redis(connection_pool=pool_for(url, **options))
    client.auto_close_connection_pool = True
    return client
